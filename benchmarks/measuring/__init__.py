"""Shared code of the benchmarks and scripts/reproduce.

It needs only the standard library, and the package tutti_report, to which benchmarks/ has a link.
"""
