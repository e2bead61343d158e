"""`tutti report` on logs of nccl-tests. The logs are made up, in the layouts of its versions."""

import re
from pathlib import Path

import pytest
from programs import TUTTI, run
from tutti_report import nccl_tests
from tutti_report.files import InputError
from tutti_report.inputs import analyze

INFO = "node-1:31:45 [0] NCCL INFO Channel 00/02 :    0   1   2   3\n"
NEW = ("size count type redop root", "time algbw busbw #wrong")
# The leading and the repeated columns of the header, and then of the row.
LAYOUTS = {
    "2017": (
        "bytes N type op",
        "time algbw busbw res",
        "4000000 1000000 float sum",
        "0.250 16.00 24.00 \tN/A",
    ),
    "2019": (
        "size count type redop",
        "time algbw busbw error",
        "4000000 1000000 float sum",
        "250.0 16.00 24.00 2e-07",
    ),
    "2022": (*NEW, "4000000 1000000 float sum -1", "250.0 16.00 24.00 0"),
    "2026": (
        NEW[0],
        NEW[1] + " i_min i_max",
        "4000000 1000000 float sum -1",
        "2.5e+02 16.00 24.00 0 1.0 9.0",
    ),
}


def log(names, repeated_names, values, repeated_values):
    ranks = "".join(f"#  Rank {rank:2} Pid 7 on node-{rank // 2} device  0 [0x00] GPU\n" for rank in range(4))
    return (
        f"# nThread 1 nGpus 1 minBytes 8\n{ranks}#  {names} {repeated_names} {repeated_names}\n{INFO}"
        f"  {values}  {repeated_values}  {repeated_values.replace('24', '23')}\n"
        "# Out of bounds values : 0 OK\n"
    )


def written(text):
    Path("log").write_text(text)
    return Path("log")


def read(text):
    return nccl_tests.read(written(text), "log")


@pytest.mark.parametrize("prefix", ["", " 0: ", "[1,0]<stdout>:", "[0] ", "2025-01-01T10:00:{:02}Z "])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_layout_is_drawn_with_its_own_figures(layout, prefix):
    whole = log(*LAYOUTS[layout])
    interrupted = re.sub(r"(sum|-1|N/A|07| 0)(?=  [\d.e+]+ 16)", rf"\1{INFO}{INFO}", whole)
    for text in whole, interrupted:
        lines = [prefix.format(i) + line for i, line in enumerate(text.splitlines(keepends=True))]
        report = analyze([written("".join(lines))])
        bandwidth, time = (chart.curves[0] for chart in report.sections[0].charts)
        assert (bandwidth.label, bandwidth.points, time.points) == ("NCCL", [(4e6, 24)], [(4e6, 250)])
        assert report.sections[0].tables[0].rows[0][1] == "allreduce on 4 ranks of 2 nodes"
        assert not report.findings


def test_each_run_of_a_file_has_its_collective():
    cases = {
        "reduce_scatter": ("redop root", "64 8 half sum -1"),
        "reduce": ("redop root", "64 8 int64 max 0"),
        "broadcast": ("root", "64 16 float 0"),
        "allgather": ("", "64 4 float"),
        "alltoall": ("redop", "64 4 float"),
        "allgather or alltoall": ("redop root", "64 4 float none -1"),
        "sendrecv": ("redop root", "64 16 float sum -1"),
    }
    runs = read(
        "".join(
            log(f"size count type {names}", NEW[1], row, "1.0 2.00 2.00 N/A") for names, row in cases.values()
        )
    )
    assert [each.collective for each in runs] == list(cases)
    assert len({each.label for each in runs}) == len(cases)


def test_a_log_that_is_cut_anywhere_is_an_error_with_a_line():
    text = log(*LAYOUTS["2022"])
    for length in range(text.index("\n"), len(text) - 1):
        with pytest.raises(InputError, match=r"^log:\d+: .*truncated"):
            analyze([written(text[:length])])
    with pytest.raises(InputError, match="^log:8: 6 columns where 13"):
        read(text[: text.index("16.00")] + "\n" + text)
    with pytest.raises(InputError, match="^log:8: .*busbw is 'x'"):
        read(text.replace("24.00", "x"))


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_failed_check_is_one_finding(layout):
    text = log(*LAYOUTS[layout]).replace("0 OK", "1 FAILED").replace("23.00 0", "23.00 5")
    [finding] = analyze([written(text)]).findings
    assert finding.title.startswith("Results are wrong")


def test_tuttis_own_output_in_this_layout_is_read():
    [result] = read(run(TUTTI, *"bench all_gather_perf -b 1K -e 2K -n 1 -g 2".split()))
    assert (result.library, result.collective, result.ranks) == ("tutti", "allgather", 2)
    assert [row.bytes for row in result.rows] == [1024, 2048]
