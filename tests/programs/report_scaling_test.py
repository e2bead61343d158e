"""`tutti report` on scaling runs whose times are known: verdict, findings, settings, plots and baseline."""

import ast
import csv
import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import simulated_links
from programs import ROOT, TUTTI, mpirun, run
from simulated_cluster import HEADER, Cluster, line_of
from tutti_report.command import main
from tutti_report.files import InputError
from tutti_report.inputs import analyze
from tutti_report.scaling.plan import Job
from tutti_report.scaling.result_file import ResultFile
from tutti_report.scaling.settings import price_of

MIB = 1 << 20
HEALTHY = Cluster()
LOST = line_of(kind="lost", variant="silent", hosts="h8", note="There is no route to it.")
SLOW_HOST = dict(slow=simulated_links.both("h3", 1000))
TWO_RACKS = dict(racks="AAAABBBB", uplink=1000)


def measured(cluster=HEALTHY, name="s", fault=(), **options):
    """Writes the results and the links of a run."""
    network = simulated_links.Cluster(
        cluster.hosts, 8 * cluster.rate, cluster.latency, noise=0, **dict(fault)
    )
    network.write(f"{name}.links.csv")
    return cluster.write(f"{name}.csv", **options)


def report_on(*arguments, **options):
    return analyze([measured(*arguments, **options)])


def titles(report):
    """Leaves out poor scaling, which is not a fault of the cluster."""
    return [finding.title for finding in report.findings if " is poor: " not in finding.title]


def charts(report):
    return {chart.title: chart for section in report.sections for chart in section.charts}


def curves(report, title):
    return {curve.label: dict(curve.points) for curve in charts(report)[title].curves}


def pasted(report):
    return [line for setting in report.settings for line in setting.lines]


def times(factor, **conditions):
    """Multiplies the times of the rows whose columns have one of these values."""
    return lambda row: factor if all(row[key] in values for key, values in conditions.items()) else 1


def gap(kind, job="bench ring", ranks=32):
    return line_of(kind=kind, variant=job, ranks=ranks, note="why")


def command(name, *steps):
    rows = [
        line_of(kind="command-strong", ranks=ranks, hosts="here", size=64, work=64, time_us=time)
        for ranks, time in steps
    ]
    Path(name).write_text(HEADER + "".join(rows))
    return Path(name)


@pytest.mark.parametrize(
    "cluster",
    [
        Cluster(hosts=16, sizes=(4 * MIB,)),  # shared memory is 16 times as fast as the links
        Cluster(hosts=5, slots=3, noise=0.4, repeats=3),
        Cluster(slots=1),
        Cluster(rate=12.5),  # dense training is bound by the links
        Cluster(rate=50e3, latency=2),  # the stage inside a node takes most of the time
        Cluster(sizes=(64, 256)),  # only latency counts
    ],
)
def test_a_healthy_cluster_is_not_blamed(cluster):
    report = report_on(cluster)
    assert titles(report) == [] and not any("tune" in line or "SITE" in line for line in pasted(report))
    assert report.verdicts[0].text.startswith(f"The links of {cluster.hosts} nodes are healthy")


@pytest.mark.parametrize("size", HEALTHY.sizes)
def test_one_noisy_size_causes_no_finding_and_no_tuning(size):
    report = report_on(factor=times(5, variant=["selected"], size=[size]))
    assert titles(report) == [] and not any("tune" in line for line in pasted(report))


def test_the_limit_is_the_transfer_of_the_minimum_and_the_latency_of_the_fewest_rounds():
    report = report_on(Cluster(hosts=5, slots=1, sizes=(1000, 10**7)), factor=times(0.01, size=[1000]))
    # Each of 5 hosts sends 1.6 times the message. The fewest rounds are 3; the ring has 8.
    assert curves(report, "Time on 5 nodes")["limit"] == pytest.approx({1000: 61.28, 10**7: 12860})
    assert curves(report, "5 nodes")["selected"][10**7] == pytest.approx(8 * 16e3 / 12960)
    shares = curves(report, "Share of the limit")
    assert shares["selected"][5] == pytest.approx(100 * 12860 / 12960)
    assert shares["Open MPI v4.1.4"][5] == pytest.approx(80 * 12860 / 12960)
    assert "allreduce on 5 nodes reaches 99 % of its limit" in report.verdicts[0].text


def test_the_verdict_gives_no_share_that_would_mislead():
    assert "its limit is unknown" in report_on(factor=times(0.25)).verdicts[0].text
    assert "too little to judge" in report_on(Cluster(sizes=(64, 256))).verdicts[0].text


def test_shared_memory_has_a_plot_of_its_own():
    report = report_on(Cluster(hosts=4))
    assert list(curves(report, "Bus bandwidth against size")) == ["2 nodes (8 ranks)", "4 nodes (16 ranks)"]
    assert curves(report, "1 node (4 ranks)")["selected"][64 * MIB] == pytest.approx(160, rel=0.001)
    assert list(curves(report, "4 nodes (16 ranks)")) == [
        "selected",
        "ring",
        "tree",
        "Open MPI v4.1.4",
        "limit",
    ]


@pytest.mark.parametrize(
    "factor, text", [(4, "of the limit of the links"), (1.9, "1.5 times as long as with Open")]
)
def test_a_slow_allreduce_on_healthy_links_is_one_finding(factor, text):
    report = report_on(factor=times(factor, ranks=[8, 16]))
    [title] = titles(report)
    assert "but is too slow on 4 nodes" in report.verdicts[0].text
    assert title.startswith("Allreduce on ") and text in title


def test_the_symptoms_of_a_slow_host_are_its_evidence():
    slow = Cluster(bottlenecks={3: 20})  # even slower than the links explain
    report = report_on(slow, fault=SLOW_HOST, extra=gap("failed"))
    [finding] = report.findings
    assert "h3" in finding.title and report.verdicts[0].text.startswith(finding.title)
    for symptom in ("allreduce of 64 MiB takes 5.88 s", "dense training", "Failed: bench ring on 32 ranks"):
        assert symptom in finding.evidence
    # A job without that host has another cause.
    assert titles(report_on(slow, fault=SLOW_HOST, extra=gap("failed", ranks=8)))[1:] == ["1 job failed"]
    first, second = titles(report_on(slow, fault=SLOW_HOST, factor=times(100, ranks=[8])))
    assert first == finding.title and second.startswith("Allreduce on 2 nodes")


@pytest.mark.parametrize(
    "extra, clause, expected",
    [
        (gap("skipped") * 2, "the time budget left out 2 jobs", []),
        (gap("failed") + gap("failed", "bench tree"), "2 jobs failed", ["2 jobs failed"]),
        (LOST, "had to leave out h8", ["The launcher cannot start tutti on the node h8"]),
    ],
)
@pytest.mark.parametrize("factor", [1, 0])
def test_the_verdict_tells_of_jobs_without_a_result(extra, clause, expected, factor):
    report = report_on(extra=extra, factor=times(factor))
    assert clause in report.verdicts[0].text and titles(report) == expected


@pytest.mark.parametrize(
    "hosts, start", [(8, "The links were not measured"), (1, "Only one node was measured")]
)
def test_nothing_is_called_healthy_without_the_links(hosts, start):
    report = analyze([Cluster(hosts=hosts).write("s.csv")])
    assert report.verdicts[0].text.startswith(start) and titles(report) == []


def test_the_baseline_of_training_is_one_full_host():
    report = report_on()
    # 100 ms of compute, 7.5 ms inside a host, and 140.28 ms in the ring of 8 hosts
    speedups = curves(report, "Throughput against nodes")
    assert speedups["dense"][1] == 1 and speedups["ideal"] == {1: 1, 2: 2, 4: 4, 8: 8}
    assert speedups["dense"][8] == pytest.approx(8 * 107.501 / 247.781)
    assert "to 8 nodes has an efficiency of 43 % (dense) and 98 % (auto)" in report.verdicts[0].text


def test_a_single_machine_is_plotted_against_ranks():
    report = analyze([command("s.csv", (1, 80), (2, 40), (2, 50), (2, 500), (8, 20))])
    assert curves(report, "Efficiency against ranks")["measured"] == pytest.approx({1: 100, 2: 80, 8: 50})
    assert "strong scaling of the command to 8 ranks has an efficiency of 50 %" in report.verdicts[0].text


def test_dense_training_is_kept_if_it_is_nearly_the_best():
    [setting] = report_on(Cluster(compute=2e6)).settings
    assert "keep the default" in setting.reason and not setting.lines


@pytest.mark.parametrize(
    "factor, method, reference",
    [
        (1, "local:period=16+int4", "results.md#kinds-of-models"),
        (2, "bsp+int8", "results.md#accuracy-with-compression"),  # the planner was wrong
    ],
)
def test_the_plan_of_auto_can_be_pasted_unless_it_is_slower(factor, method, reference):
    [setting] = report_on(Cluster(compute=150e3), factor=times(factor, variant=["auto"])).settings
    shell, python, cpp = setting.lines
    assert setting.reference == reference and shell.endswith(method[-4:])
    assert f'method="{method}", steps=' in python and f'{{.method = "{method}", .steps = ' in cpp
    run(TUTTI, *shlex.split(shell)[1:], "--steps", 1)
    module = ast.parse((ROOT / "bridges/torch/python/tutti_torch/synchronizer.py").read_text())
    [function] = [node for node in module.body if f"tutti_torch.{getattr(node, 'name', '')}(" in python]
    assert {"method", "steps"} <= {argument.arg for argument in function.args.args + function.args.kwonlyargs}


def test_the_stated_price_in_convergence_is_that_of_the_linked_tables():
    def table_of(options):
        price, reference = price_of(options)
        name, _, section = reference.partition("#")
        text = (ROOT / "docs" / name).read_text().lower().split(f"# {section.replace('-', ' ')}\n")[1]
        rows = re.search(r"---\|\n((?:\|.*\n)+)", text)[1].replace("−", "-").splitlines()
        return price, {cells[1].strip(" `"): cells for cells in (row.split("|") for row in rows)}

    price, tasks = table_of("--sync local:period=8 --codec int4")
    at_usual_rates = [cells for name, cells in tasks.items() if "--lr" not in name]
    kept = [round(100 * min(float(cells[column]) for cells in at_usual_rates)) for column in (7, 8, 9)]
    assert list(map(int, re.findall(r"(\d+) %", price))) == kept
    assert f"our {len(at_usual_rates)} test tasks at their usual learning rates" in price
    assert f"at least {kept[0]} % and {kept[1]} %" in price and f"0.15 at least {kept[2]} %" in price
    price, codecs = table_of("--codec int8")
    lost = {name: -float(cells[3]) for name, cells in codecs.items()}
    assert max(lost["bf16"], lost["int8"], lost["int4"]) < 0.5 and f"up to {max(lost.values()):.1f}" in price


def test_poor_scaling_is_a_finding_with_its_cause_and_cure():
    # A step of 100 ms waits 14 s for 2 × 7/8 × 100 MB at 100 Mbit/s.
    # For 90 %, it may wait a ninth of its compute time.
    [finding] = report_on(Cluster(slots=1, rate=12.5)).findings
    assert finding.title == "Weak scaling of training is poor: the efficiency on 8 nodes is 1 %"
    assert "The cause is the bandwidth: at 100 Mbit/s, the allreduce needs 14 s." in finding.evidence
    assert "a step computed for 126 s" in finding.advice and "the links had 126 Gbit/s" in finding.advice
    [finding] = report_on(Cluster(slots=1, rate=12.5), extra="# datatype: bf16\n").findings
    assert "47.7 MiB of gradients" in finding.evidence


@pytest.mark.parametrize(
    "cluster, factor, cause",
    [
        (Cluster(parameters=1000, latency=20e3), 1, "the latency"),
        (Cluster(compute=2e6), 3, "the work of the processors"),
        (Cluster(compute=2e6), 1, None),
    ],
)
def test_poor_scaling_is_blamed_on_the_links_only_if_they_explain_it(cluster, factor, cause):
    findings = report_on(cluster, factor=times(factor, kind=["train-weak"], ranks=[32])).findings
    assert [cause in finding.evidence for finding in findings] == ([True] if cause else [])


@pytest.mark.parametrize(
    "variant, hosts, title",
    [
        ("mtu", ["h8"], "Small messages pass, but large messages hang on the way to the node h8: the MTU"),
        ("mtu", ["h8;h2"], "Small messages pass, but large messages hang between h2 and the node h8"),
        ("pair", ["h8;h2"], "Node h2 and node h8 cannot communicate"),
        ("unreachable", ["h7", "h8"], "Other nodes cannot communicate with the nodes h7 and h8"),
        ("network", ["h7;h1", "h8;h1"], "No two of the tested nodes can communicate"),
        ("launcher", ["h7;h1", "h8;h1"], "The launcher on h1 cannot start tutti on any other node"),
    ],
)
def test_a_lost_host_is_the_first_finding_and_its_partner_is_not_lost(variant, hosts, title):
    lost = "".join(line_of(kind="lost", variant=variant, hosts=names, note="Why.") for names in hosts)
    report = report_on(fault=SLOW_HOST, extra=lost)
    assert titles(report)[0].startswith(title) and titles(report)[1].startswith("Node h3 is slow")
    assert re.match("The run had to leave out (h7 and )?h8; node h3", report.verdicts[0].text)


@pytest.mark.parametrize("rate, unit", [(6.25, "Mbit/s"), (1250, "Gbit/s")])
def test_the_page_has_one_unit_of_bandwidth_and_shows_scaling_first(rate, unit):
    cluster = Cluster(rate=rate)
    cluster.write_model("s.model.csv")
    assert main([str(measured(cluster))]) == 0
    page = Path("report.html").read_text()
    assert re.findall("<h2>(.*)</h2>", page)[:7] == [
        "How many nodes, with a fixed batch per rank",
        *("Findings", "Weak scaling of training", "Settings to use"),
        *("Allreduce", "Algorithms side by side", "Links"),
    ]
    labels = [getattr(chart, "y_label", None) or chart.unit for chart in charts(report_on(cluster)).values()]
    assert {label.split()[-1] for label in labels if "/s" in label} == {unit} and "GB/s" not in page
    assert Path(re.search('<a href="file://(.*?)#kinds-of-models"', page)[1]).exists()


def test_points_above_the_limit_are_explained():
    def caption(**options):
        return charts(report_on(**options))["8 nodes (32 ranks)"].caption

    assert caption() == ""
    assert caption(factor=times(0.1, size=[256, 4096])).startswith("Points up to 4 KiB can lie above")
    assert "faster path" in caption(factor=times(0.5))


def test_the_lines_for_sites_give_each_host_its_rack():
    report = report_on(Cluster(bottlenecks={5: 100}), fault=TWO_RACKS)
    lines = "\n".join(report.settings[0].lines)
    script = f"hostname() {{ echo h$n; }}; for n in $(seq 8); do {lines}; printenv TUTTI_SITE; done"
    assert run("sh", "-c", script).split() == ["site1"] * 4 + ["site2"] * 4 and len(report.findings) == 1


@pytest.mark.mpi
def test_tuning_is_advised_if_another_algorithm_clearly_wins():
    report = report_on(Cluster(sizes=(4, 16, 64)), factor=times(2, variant=["selected"], ranks=[16]))
    setting = report.settings[-1]
    assert "tree is 2.0 times" in setting.reason and "TUTTI_ORDER=any" in setting.reason
    tune, explain = (line.removeprefix("mpirun --hostfile hosts -n 16 ") for line in setting.lines)
    env = {"TUTTI_TUNING_FILE": "profile"}
    run(*mpirun(2), TUTTI, *tune.split()[1:], "--seconds", 0.001, env=env)
    assert explain.startswith("env TUTTI_ORDER=any tutti explain")
    output = run(*mpirun(2), *explain.replace("tutti", str(TUTTI)).split(), env=env)
    assert "profile" in output and "warning" not in output


def calls_between(low, high, variants=("selected", "ring", "tree")):
    """Gives the collectives on 4 nodes percentiles at these multiples of their median."""
    return lambda row: (
        dict(p1_us=low * row["time_us"], p99_us=high * row["time_us"])
        if row["ranks"] == 16 and row["variant"] in variants
        else {}
    )


@pytest.mark.parametrize(
    "change, is_advised, is_finding",
    [
        (calls_between(0.9, 1.2), True, False),
        (calls_between(0.9, 50, ["selected"]), True, False),  # a few slow calls
        (calls_between(0.9, 50, ["ring", "tree"]), False, False),
        (calls_between(0.04, 1.7), False, True),
        (calls_between(0.04, 1.1, ["selected"]), False, True),
    ],
)
def test_unsteady_collectives_are_a_finding_and_give_no_advice(change, is_advised, is_finding):
    slow = times(7, variant=["selected"], ranks=[16])
    report = report_on(Cluster(sizes=(4, 16, 64)), factor=slow, change=change)
    assert any("tutti tune" in line for line in pasted(report)) == is_advised
    unsteady = [
        finding for finding in report.findings if "on 4 nodes (16 ranks) are unsteady" in finding.title
    ]
    assert len(unsteady) == is_finding == ("unsteady" in report.verdicts[0].text)
    assert all("allreduce of 4 B took between 22.7 µs and " in finding.evidence for finding in unsteady)
    assert not is_finding or titles(report) == [unsteady[0].title]


def test_a_burst_through_a_rate_limiter_is_not_unsteady():
    assert titles(report_on(change=calls_between(0.01, 1.2))) == []


def test_a_faulty_link_explains_unsteady_times():
    report = report_on(
        fault=dict(lossy=simulated_links.both("h3", 0.03)),
        factor=times(50, ranks=[16]),
        change=calls_between(0.01, 2),
    )
    [finding] = report.findings
    assert "h3" in finding.title and "are unsteady" in finding.evidence


@pytest.mark.parametrize(
    "ranks, start, marked",
    [([32], "Use 4 nodes", ["8"]), ([4], "The times are too unsteady", ["1", "2", "4", "8"])],
)
def test_an_unsteady_training_is_marked_and_gives_no_advice(ranks, start, marked):
    HEALTHY.write_model("s.model.csv")
    report = report_on(Cluster(repeats=2), factor=times(3, kind=["train-weak"], ranks=ranks, repeat=[2]))
    [answer] = report.answers
    assert answer.text.startswith(start) and "not predicted" in answer.note
    assert [row[0] for row in answer.table.rows if "(" in row[0]] == [f"{each} (unsteady)" for each in marked]
    assert ["are unsteady" in finding.title for finding in report.findings] == [True]
    assert any("to 8 nodes" in setting.reason for setting in report.settings) == (32 not in ranks)


@pytest.mark.parametrize(
    "int8_ms, auto_ms, plan, expected",
    [
        (748, 771, "--sync bsp --codec int4", "--codec int8"),
        (748, 700, "--sync bsp --codec int4", "--codec int8"),
        (748, 650, "--sync bsp --codec int4", "--sync bsp --codec int4"),
        (748, 700, "--sync local:period=4", "--codec int8"),
        (700, 748, "--sync bsp --codec bf16", "--sync bsp --codec bf16"),
        (1300, 1290, "--sync bsp --codec int4", None),
        (1300, 1000, "", None),  # the plan is dense too
        (1300, 650, "--codec $(x);y", "--codec '$(x);y'"),
    ],
)
def test_the_least_lossy_of_the_fast_variants_is_recommended(int8_ms, auto_ms, plan, expected):
    changes = {
        "dense": dict(time_us=1385e3),
        "int8": dict(time_us=1e3 * int8_ms),
        "auto": dict(time_us=1e3 * auto_ms, note=plan),
    }
    cluster = Cluster(hosts=2, slots=1, compute=600e3, sizes=())
    report = report_on(cluster, change=lambda row: changes[row["variant"]] if row["ranks"] == 2 else {})
    assert pasted(report)[:1] == ([f"tutti train {expected}"] if expected else [])
    assert not expected or report.answers[0].text.startswith(f"Use 2 nodes with `{expected}`: ")


def test_the_table_of_nodes_has_speedup_and_node_hours_for_both_kinds_of_batch():
    cluster = Cluster(slots=1, compute=400e3, strong=True)
    cluster.write_model("s.model.csv")
    report = report_on(cluster)
    shares = {"dense": 1, "int8": 1 / 4, "local:period=16+int4": 1 / 16}
    for answer, is_strong in zip(report.answers, (False, True), strict=True):
        assert ("global batch" in answer.table.title) == is_strong
        assert [row[0] for row in answer.table.rows] == [
            *("1", "2", "4", "8"),
            *(f"{nodes} (predicted)" for nodes in (32, 128, 512)),
        ]
        for label, speedup, hours, variant, _ in answer.table.rows:
            nodes = int(label.split()[0])
            waiting = shares[variant] * cluster.allreduce("selected", nodes, nodes, 100e6)
            cost = 1 + waiting * (nodes if is_strong else 1) / 400e3
            assert (float(speedup), float(hours)) == pytest.approx((nodes / cost, cost), rel=0.006)
    assert re.match("Use 8 nodes with .* up to 512 nodes pay off", report.answers[0].text)
    assert report.answers[1].table.styles.index("advised") == 3 and "pay off" not in report.answers[1].text
    assert len(report.settings) == 2 and len(set(pasted(report))) == len(pasted(report))
    assert not any("Strong scaling" in finding.title for finding in report.findings)


@pytest.mark.parametrize(
    "steps, text",
    [
        (
            [(1, 80), (2, 50), (4, 40)],
            "Use 2 ranks: that is 1.6 times as fast, for 1.25 times the rank-hours. "
            "If only time counts, 4 ranks are 2 times as fast, for 2 times the rank-hours.",
        ),
        ([(1, 80), (2, 90)], "Use 1 rank. More ranks are slower."),
    ],
)
def test_the_advice_is_the_fastest_count_that_wastes_little(steps, text):
    assert analyze([command("s.csv", *steps)]).answers[0].text == text


def test_predicted_rows_are_no_better_than_the_measurements_suggest():
    def rows(factor):
        [answer] = report_on(factor=times(factor, kind=["train-weak"], ranks=[32])).answers
        assert "train-strong" in answer.note
        return [float(row[2]) for row in answer.table.rows[4:]]

    HEALTHY.write_model("s.model.csv")
    assert len(rows(1)) == 3 and rows(1.4) == pytest.approx([1.4 * hours for hours in rows(1)], rel=0.01)
    assert rows(2) == []


@pytest.mark.parametrize("name", ["=SUM(A1:A9)", "+x", "-x", "@x", "'=x"])
def test_a_name_is_no_formula_in_the_file_and_is_reported_as_it_was(name):
    with ResultFile(Path("s.csv"), "") as results:
        results.load_or_create({})
        results.add_lost([name], "mtu", name)
        results.add_gap("failed", Job("bench", "ring", 2), f" {name}")
    cells = [cell for row in csv.reader(Path("s.csv").read_text().splitlines()) for cell in row]
    assert not any(cell.startswith(tuple("=+-@")) for cell in cells)
    lost, failed = analyze([Path("s.csv")]).findings
    assert f"node {name}:" in lost.title and f"error was: {name}." in failed.evidence
    assert shlex.split(re.search("`(ping.*?)`", lost.advice)[1])[-2:] == ["--", name]


@pytest.mark.parametrize(
    "save",
    [
        lambda text: "\ufeff" + text.replace("\n", "\r\n"),
        lambda text: text.replace("\n", "\r"),
        lambda text: text.replace(HEADER, f"\n{HEADER},,,\n{HEADER}") + ",,,,\n\n",
        lambda text: re.sub(r"(?m)^[^#].*", lambda line: '"' + line[0].replace(",", '";"') + '"', text),
    ],
)
def test_a_file_that_was_saved_again_gives_the_same_answer(save):
    path = Cluster(hosts=2).write("s.csv")
    expected = analyze([path])
    path.write_bytes(save(path.read_text()).encode())
    report = analyze([path])
    assert (report.answers, report.verdicts) == (expected.answers, expected.verdicts)


def test_predictions_are_plotted_only_if_the_model_fits():
    def predicted(report):
        return [title for title in charts(report) if title.startswith("Predicted")]

    model = HEALTHY.write_model("s.model.csv")
    report = analyze([measured(), model, Path("s.links.csv")])
    assert report.names == ["s.csv"] and max(curves(report, "Throughput against nodes")["ideal"]) == 8
    assert list(curves(report, "Predicted allreduce")["model"]) == [2, 4, 8, 32, 128, 512]
    assert predicted(analyze([model])) == ["Predicted allreduce", "Predicted weak scaling of training"]
    for factor in (0.5, 2):
        report = report_on(factor=times(factor, variant=["int8"], ranks=[16]))
        assert predicted(report) == ["Predicted allreduce"]
        assert f"measured time is {factor} times the model's" in report.sections[-2].notes[0]
    assert predicted(report_on(factor=times(2, ranks=[32]))) == []
    assert predicted(report_on(factor=times(0, ranks=[8, 16, 32]))) == []


@pytest.mark.parametrize(
    "options", ["-n 3 --collective allgather", "all_gather_perf -n 5", "-n 5 ./build/all_gather_perf_mpi"]
)
def test_another_collective_has_its_name_and_its_bus_bandwidth(options):
    report = report_on(extra=f"# bench: {options}\n")
    assert "allgather on 8 nodes" in report.verdicts[0].text
    assert curves(report, "1 node (4 ranks)")["selected"][64 * MIB] == pytest.approx(80, rel=0.001)


@pytest.mark.parametrize(
    "collective, ranks, expected",
    [
        ("allreduce", 8, ["2 nodes (8 ranks)"]),
        ("allreduce", 6, ["Bus bandwidth against size"]),
        ("reduce", 8, []),
    ],
)
def test_a_benchmark_of_the_same_collective_is_drawn_with_the_run(collective, ranks, expected):
    row = dict(bytes=4096, out_of_place=dict(median_us=1, p1_us=1, p99_us=1, busbw_GBps=7))
    Path("b.json").write_text(json.dumps(dict(collective=collective, type="f32", ranks=ranks, rows=[row])))
    report = analyze([measured(), Path("b.json")])
    assert expected == [
        chart.title
        for section in report.sections
        for chart in section.charts
        if any(
            (each.label, each.points) == ("b.json, tutti", [(4096, 56)])
            for each in getattr(chart, "curves", [])
        )
    ]


@pytest.mark.parametrize(
    "change, worst",
    [
        ({}, None),
        (dict(factor=times(1.09)), None),
        (dict(factor=times(0.5)), None),
        (dict(factor=times(9, size=[256, MIB])), None),
        (dict(cluster=Cluster(repeats=2), factor=times(9, repeat=[1])), None),
        (dict(cluster=Cluster(sizes=HEALTHY.sizes[:-1])), None),
        (dict(factor=times(0, ranks=[32]), extra=gap("skipped", "bench selected")), None),
        (dict(extra=gap("failed", "bench other")), None),
        (dict(factor=times(1.11, size=[16 * MIB, 64 * MIB], ranks=[8])), "of 16 MiB to 64 MiB on 2 nodes"),
        (dict(factor=times(2, size=HEALTHY.sizes[:4])), "allreduce of 256 B to 16 KiB"),
        (dict(factor=times(2, size=HEALTHY.sizes[4:8])), "allreduce of 64 KiB to 4 MiB"),
        (dict(factor=times(1.2, variant=["int8"], ranks=[32])), "train-weak int8 on 8 nodes"),
        (dict(fault=dict(slow={("h1", "h5"): 1000})), "the links of h1 and h5"),
        (dict(fault=dict(slow=simulated_links.both("*", 8000))), "the bandwidth of"),
        (dict(cluster=Cluster(latency=40), factor=times(0.1)), "latency of the links"),
        (dict(factor=times(0, variant=["ring"], ranks=[32]), extra=gap("failed")), "bench ring on 32 ranks"),
        (dict(factor=times(0, ranks=[32]), extra=LOST), "h8"),
    ],
)
def test_a_run_is_compared_with_its_baseline(change, worst):
    new = measured(**change)
    report = analyze([new], measured(name="old"), 0.1)
    assert report.is_worse == bool(worst)
    assert not worst or worst in titles(report)[-1]
    assert not analyze([new], new, 0).is_worse


def test_a_slow_host_that_has_become_slower_is_worse():
    new = measured(fault=dict(slow=simulated_links.both("h3", 500)))
    assert "bottleneck" in titles(analyze([new], measured(name="old", fault=SLOW_HOST), 0.1))[-1]


def test_the_verdict_tells_what_was_not_compared():
    report = analyze([measured(factor=times(0, ranks=[32]))], measured(name="old"), 0.1)
    assert "4 jobs of the baseline not compared" in report.verdicts[0].text


@pytest.mark.parametrize(
    "cluster, extra",
    [
        (Cluster(sizes=(100,), parameters=7), ""),
        (Cluster(compute=1), "# bench: --collective reduce\n"),
        (HEALTHY, "# device: cuda\n"),
    ],
)
def test_a_baseline_without_anything_comparable_is_an_error(cluster, extra, capsys):
    assert main([str(HEALTHY.write("s.csv")), "--baseline", str(cluster.write("old.csv", extra=extra))]) == 2
    assert "the baseline 'old.csv'" in capsys.readouterr().err


def test_a_command_that_fails_now_is_worse():
    Path("new.csv").write_text(HEADER + gap("failed", "command-strong 64", 2))
    assert analyze([Path("new.csv")], command("old.csv", (2, 100))).is_worse


def test_the_program_exits_with_3_if_a_command_is_slower():
    words = [command("new.csv", (2, 107)), "--baseline", command("old.csv", (2, 100)), "--tolerance", 6.5]
    assert "more than 6.5 % worse than old.csv" in run(TUTTI, "report", *words, status=3)
    assert "+7 %" in Path("report.html").read_text()


@pytest.mark.parametrize("factor, status", [(1, 1), (1.2, 3)])
def test_the_text_is_printed_without_matplotlib(factor, status):
    words = [measured(factor=times(factor)), "--baseline", measured(name="old")]
    result = subprocess.run(
        [sys.executable, "-BS", "-m", "tutti_report", *words],
        env={"PYTHONPATH": ROOT / "tools/report"},
        capture_output=True,
        text=True,
    )
    assert result.returncode == status and "pip install matplotlib" in result.stderr
    assert re.match(
        r"How many nodes.*\n(  .*\n){5}\nThe links of 8 nodes .*\n(\d\. .*\n)+Settings to use:\n",
        result.stdout,
    )


def test_a_file_that_is_cut_within_a_line_is_refused_with_that_line():
    text = Cluster(hosts=1, slots=2, sizes=(64,)).write("s.csv").read_text()
    for length in range(1, len(text)):
        start = text[:length]
        if not start.endswith(("\n", HEADER.strip())):
            Path("s.csv").write_text(start)
            with pytest.raises(InputError, match=f"^s.csv:{len(start.splitlines())}: "):
                analyze([Path("s.csv")])


@pytest.mark.parametrize("name", ["s.csv", "s.links.csv", "s.model.csv", "old.csv"])
@pytest.mark.parametrize("text", ["name,age\nAda,36\n", "kind,ranks,size,repeat\nbench-weak,2,64,1\n"])
def test_a_foreign_file_is_refused_with_its_line(name, text):
    new = measured()
    old = measured(name="old")
    Path(name).write_text("# a comment\n" + text)
    with pytest.raises(InputError, match=f"^{name}:[23]: "):
        analyze([new], old)


@pytest.mark.parametrize(
    "column, value",
    dict(kind="bench-weak", variant="", ranks=0, hosts="", size="4K", time_us=0, work="nan").items(),
)
def test_a_wrong_value_is_refused_with_its_line_and_column(column, value):
    row = dict(kind="train-weak", variant="dense", ranks=1, hosts="h1=0", size=1, time_us=1, work=1)
    Path("s.csv").write_text(HEADER + line_of(**row | {column: value}))
    with pytest.raises(InputError, match=f"^s.csv:2: unexpected value: {column} is "):
        analyze([Path("s.csv")])


def test_the_page_begins_with_the_table_and_escapes_names():
    path = Cluster(hosts=2, sizes=()).write("s.csv", extra=LOST.replace("h8", "<i>"))
    path.write_text(path.read_text().replace("local:", "<i>:"))
    assert main(["s.csv"]) == 0
    page = Path("report.html").read_text()
    texts = ("<th>node-hours", "the links were not", "Findings", "<img ", "<pre>tutti train")
    places = [page.index(text) for text in texts]
    assert places == sorted(places) and "<i>" not in page


def test_a_run_of_only_the_links_is_judged_and_compared(capsys):
    measured(name="old")
    Path(measured(fault=SLOW_HOST)).write_text(f"{HEADER}\n")
    assert main(["s.csv", "--baseline", "old.csv"]) == 3
    assert "Node h3 is slow" in capsys.readouterr().out.splitlines()[0]


SLOW_PAIR = simulated_links.both("h1", 5000, "h2")


@pytest.mark.parametrize(
    "change, is_worse",
    [
        (dict(lossy=simulated_links.both("h3", 0.03)), True),
        (dict(slow=SLOW_PAIR | simulated_links.both("h5", 100, "h7")), True),
        (dict(count=5), True),
        (dict(latency_us=40), True),
        (dict(latency_us=24), False),
    ],
)
def test_new_faults_of_the_links_are_worse_than_the_baseline(change, is_worse):
    old, new = measured(name="old", fault=dict(slow=SLOW_PAIR)), measured()
    simulated_links.Cluster(**dict(count=8, rate=1e4, latency_us=20, slow=SLOW_PAIR) | change).write(
        "s.links.csv"
    )
    assert analyze([new], old, 0.1).is_worse == is_worse


def test_a_run_with_sites_has_the_limit_of_its_uplink_and_is_not_told_to_declare_them():
    row = dict(kind="bench", variant="selected", ranks=8, hosts=HEALTHY.places(8, 8), size=64 * MIB)
    path = measured(fault=TWO_RACKS)
    path.write_text(HEADER + line_of(**row, time_us=64 * MIB / 125, min_link_bytes=64 * MIB))
    report = analyze([path])
    assert "reaches 100 %" in report.verdicts[0].text and not pasted(report)


def test_a_small_fault_does_not_hide_a_slow_collective():
    late = dict(late=simulated_links.both("h3", 300))
    report = report_on(fault=late, factor=lambda row: 10 if row["ranks"] > 8 else 1)
    assert re.match("Node h3 has a high latency.*;Allreduce on ", ";".join(titles(report)))


def test_the_verdict_names_a_base_other_than_one_node():
    assert "relative to dense on 2 nodes" in report_on(factor=lambda row: row["ranks"] > 4).verdicts[0].text
