"""`tutti report` reads the files of other releases, and refuses newer formats."""

import json
import re
from pathlib import Path

import pytest
from programs import TUTTI, run
from simulated_cluster import Cluster
from tutti_report.files import InputError
from tutti_report.inputs import analyze
from tutti_report.scaling import result_file

# The script of tutti 0.4 has written these rows. Later releases measure `auto` instead of `local`.
SCALING_OF_0_4 = """\
# launcher: mpirun
# hosts: node1
# device: cpu
# train: 100,000 parameters and 5 ms of computing in a step
kind,variant,ranks,repeat,hosts,size,time_us,p1_us,p99_us,busbw_GBps,library,library_us,min_link_bytes,\
limit_us,compute_us,work,note
train-weak,dense,2,1,node1=0-1,100000,16104.627,,,,,,,,5000.000,2,
train-weak,int8,2,1,node1=0-1,100000,40308.543,,,,,,,,5000.000,2,--codec int8
train-weak,local,2,1,node1=0-1,100000,6485.865,,,,,,,,5000.000,2,--sync local:period=8
train-weak,dense,1,1,node1=0,100000,5117.435,,,,,,,,5000.000,1,
"""
JSON_FILES = {
    "run/metrics.jsonl": "metrics",
    "run/steps.jsonl": "steps",
    "trace.json": "trace",
    "bench.json": "benchmark",
}
INPUTS = [Path("run"), Path("trace.json"), Path("bench.json")]


def written(name, text):
    Path(name).write_text(text)
    return Path(name)


def tables(report):
    return [[table.header, *table.rows] for section in report.sections for table in section.tables]


def write_json_files():
    run(TUTTI, *"train --ranks 2 --model 8 --steps 9 --log-steps --trace trace.json --output-dir run".split())
    output = run(TUTTI, *"bench --ranks 2 -b 1K -e 1K -n 2 --format json".split())
    written("bench.json", output[output.index("{") : output.rindex("}") + 1])


@pytest.mark.parametrize("variant", ["local", "unheard-of"])
def test_a_scaling_file_shows_all_its_variants(variant):
    report = analyze([written("old.csv", SCALING_OF_0_4.replace(",local,", f",{variant},"))])
    [table] = [table for table in tables(report) if "dense: step" in table[0]]
    steps = {name: cell for name, cell in zip(table[0], table[-1]) if name.endswith(": step")}
    assert steps == {"dense: step": "16.1 ms", "int8: step": "40.3 ms", f"{variant}: step": "6.49 ms"}


def test_a_baseline_is_compared_in_the_variants_that_both_files_have():
    old = written("old.csv", SCALING_OF_0_4)
    now = SCALING_OF_0_4.replace(",local,", ",auto,").replace("6485.865", "99999")
    report = analyze([written("new.csv", now)], old, 0.1)
    notes = [note for section in report.sections for note in section.notes]
    assert not report.is_worse and "Not compared: train-weak local on 2 ranks." in notes
    assert analyze([written("new.csv", now.replace("40308.543", "50000"))], old, 0.1).is_worse


def test_unknown_columns_and_comments_of_a_scaling_file_change_nothing():
    path = Cluster().write("s.csv")
    expected = tables(analyze([path]))
    written(path, "# colour: red\n" + re.sub(r"(?m)^(?!#)(?=.)", "extra,", path.read_text()))
    assert tables(analyze([path])) == expected


def test_a_scaling_file_names_its_format_and_a_newer_one_is_refused():
    rows = result_file.read(written("old.csv", SCALING_OF_0_4))
    text = result_file.text_of({"device": "cpu"}, rows)
    assert text.startswith("# device: cpu\n# format: scaling results 1\nkind,")
    assert tables(analyze([written("s.csv", text)])) == tables(analyze([Path("old.csv")]))
    newer = text.replace("results 1", "results 2")
    for each in (newer, newer.replace("kind,", "other,")):
        for read in (lambda path: analyze([path]), result_file.read):
            with pytest.raises(InputError, match="newer release.* version 2 of the format 'scaling results'"):
                read(written("s.csv", each))


def test_json_files_name_their_format_and_only_a_newer_one_is_refused():
    write_json_files()
    expected = tables(analyze(INPUTS))
    release = re.search(r"\d+\.\d+\.\d+", run(TUTTI, "--version"))[0]
    for name, kind in JSON_FILES.items():
        text = Path(name).read_text()
        stamp = rf'"kind": ?"{kind}",\s*"format": ?1,\s*"release": ?"{release}"'
        assert re.search(stamp, text), name
        # Files of tutti 0.5 have no stamp, and later releases may add keys.
        written(name, re.sub(stamp, '"unknown": [1]', text))
        assert tables(analyze(INPUTS)) == expected
        written(name, re.sub(stamp, json.dumps({"format": 2, "kind": kind, "release": "9.0.0"})[1:-1], text))
        with pytest.raises(InputError, match=rf"{name}' .* tutti \(9.0.0\): .* 2 of the format '{kind}'"):
            analyze(INPUTS)
        written(name, text)
