"""Shared code of the scripts that measure: compare, compare-builds and scaling.

It needs only the standard library.
"""
