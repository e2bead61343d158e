"""Turns runs, traces and measurements of tutti into a page with findings and plots. See docs/report.md.

`inputs` recognizes the files. `runs`, `benchmarks`, `links` and `comparisons` each read one kind, and
describe it with the classes of `content`. For traces, `traces` reads, `trace_findings` diagnoses and
`trace_section` describes. The three `scaling` modules do the same for scaling runs, and `baseline` compares
two such runs. `drawing`, the only module that needs matplotlib, and `page` write the result.
"""
