"""The parts of `synchronize()`."""
