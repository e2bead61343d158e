"""Turns runs, traces and measurements of tutti into a page with findings and plots.

The guide is docs/guides/profiling.md.

`inputs` recognizes the files. `runs`, `benchmarks`, `links` and `comparisons` each read one kind, and
describe it with the classes of `content`. For traces, `traces` reads, `trace_findings` diagnoses and
`trace_section` describes. `drawing`, the only module that needs matplotlib, and `page` write the result.

The package `scaling` both runs the scaling benchmarks and describes their results. It starts its jobs with
`jobs`, `progress` and `command_line`, which the scripts in benchmarks/ use too.
"""
