"""Turns runs, traces and measurements of tutti into a page with findings and plots. See docs/report.md.

`inputs` recognizes the files. `runs`, `traces`, `benchmarks`, `scaling` and `comparisons` each read one kind, and describe it with
the classes of `content`. `drawing`, the only module that needs matplotlib, and `page` write the result.
"""
