"""Shared code of the benchmarks and scripts/reproduce.

Each directory of benchmarks has a link to this package, and one to the package tutti_report. Only
torch_timing needs more than these and the standard library.
"""
