"""Shared code of the benchmarks, scripts/reproduce and scripts/scaling.

It needs only the standard library.
"""
