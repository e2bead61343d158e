"""The parts of three_sites.py."""
