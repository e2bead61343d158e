"""`tutti bench --links` and its report, on generated clusters. tests/hosts has real faults."""

import math
import re
from pathlib import Path

import pytest
from simulated_links import Cluster, both
from tutti_report import links
from tutti_report.command import main
from tutti_report.files import InputError

HALVES = r"The uplink between the 2 racks \(h1, h2, h3 and h4\) and \(h5, h6, h7 and h8\) is "
MIXED = r"The uplink between the 2 racks \(h1, h4, h6 and h7\) and \(h2, h3, h5 and h8\) is "
EIGHT_RACKS = "".join(16 * letter for letter in "ABCDEFGH")
UNEQUAL_RACKS = "".join(size * letter for letter, size in zip("ABCDEF", (9, 30, 17, 25, 31, 16)))


def first_hosts(count, rate):
    return {pair: rate for number in range(1, count + 1) for pair in both(f"h{number}", rate)}


CASES = {
    "healthy": (Cluster(8),),
    "two healthy": (Cluster(2),),
    "noisy": (Cluster(8, noise=0.3),),
    "four noisy": (Cluster(4, noise=0.2),),
    "few processors": (Cluster(8, processors=1500),),
    "few noisy processors": (Cluster(8, processors=1500, noise=0.3),),
    "many with few processors": (Cluster(32, processors=4000),),
    "wide uplink": (Cluster(8, racks="AAAABBBB", uplink=4000),),
    "slow": (Cluster(8, slow=both("h3", 500)), "Node h3 is slow: [45].. Mbit/s instead of 9.. Mbit/s"),
    "slow sender": (Cluster(8, slow={("h1", "*"): 100}), "Node h1 is slow when sending"),
    "slow receiver": (Cluster(7, slow={("*", "h7"): 100}), "Node h7 is slow when receiving"),
    "slow with few processors": (Cluster(8, slow=both("h3", 100), processors=1500), "Node h3 is slow:"),
    "slow of three": (Cluster(3, slow=both("h1", 100)), "Node h1 is slow:"),
    "slow of two": (Cluster(2, slow={("h2", "*"): 100}), "The link from h2 to h1 is slow"),
    "slow pair": (Cluster(8, slow=both("h2", 300, "h5")), "The link between h2 and h5 is slow"),
    "lossy": (Cluster(8, lossy=both("h4", 0.01)), "Node h4 is lossy:"),
    "slow from loss": (
        Cluster(8, lossy={("*", "h4"): 0.05}, slow=both("h4", 300)),
        "Node h4 is lossy when rec",
    ),
    "lossy pair": (Cluster(8, lossy=both("h2", 0.01, "h5")), "The link between h2 and h5 is lossy"),
    "all lossy": (Cluster(8, lossy={("*", "*"): 0.01}), "The links .* more are lossy"),
    "late": (Cluster(8, late=both("h8", 900)), "Node h8 has a high latency"),
    "paused": (Cluster(4, paused=both("h3", 1.4e6)), "Node h3 is intermittent: no message arrived for 1.4 s"),
    "paused, and so lossy": (
        Cluster(7, paused=both("h1", 1e6), lossy=both("h1", 0.05)),
        "Node h1 is intermittent",
    ),
    "two paused": (Cluster(8, paused=both("h2", 1e6) | both("h7", 1e6)), *2 * ["Node h[27] is intermittent"]),
    "paused pair": (Cluster(4, paused=both("h1", 1e6, "h2")), "The link from h1 to h2 is intermittent"),
    "short pauses": (
        Cluster(4, paused=both("h3", 300e3) | both("h3", 700e3, "h2")),
        "Node h3 is intermittent",
    ),
    "flows of a far host": (Cluster(4, latency_us=20e3, one_flow={("h2", "*"): 500}),),
    "retransmission": (Cluster(4, paused=both("h3", 220e3)),),
    "flows": (Cluster(8, one_flow={("*", "*"): 400}), "The network limits each flow: .* gets 400 Mbit/s"),
    "flows of a sender": (Cluster(4, one_flow={("h2", "*"): 500}), "Node h2 limits each flow when sending"),
    "flows of a host": (Cluster(8, one_flow=both("h2", 500)), "Node h2 limits each flow:"),
    "flows that collide": (
        Cluster(8, one_flow={("*", "*"): 250}, slow=both("h2", 500, "h5")),
        "The network limits each flow",
    ),
    "flows gain little": (Cluster(8, one_flow={("*", "*"): 800}),),
    "flows gain from loss": (Cluster(8, lossy=both("h4", 0.01), one_flow=both("h4", 100)), ".*h4 is lossy"),
    "flows, slow": (
        Cluster(4, one_flow={("*", "*"): 400}, slow=both("h3", 100)),
        "Node h3 is slow",
        "The network limits each flow",
    ),
    "as expected": (Cluster(8, 930, expected=1000),),
    "below expected": (
        Cluster(2, 500, expected=1000),
        "All links are slow: 4.. Mbit/s instead of .* 1 Gbit/s",
    ),
    "one below expected": (Cluster(8, expected=1000, slow=both("h3", 100)), "Node h3 is slow"),
    "slow cpu": (Cluster(4, cpus={"h1": 500}), "Node h1 has a slow CPU: 50 % of the typical speed"),
    "slow cpus": (Cluster(8, cpus={"h2": 700, "h5": 300}), "Nodes h2 and h5 have slow CPUs: down to 30 %"),
    "one fast cpu": (Cluster(4, cpus={"h1": 1500, "h2": 850}),),
    "thin": (Cluster(8, racks="AAAABBBB", uplink=200), HALVES + "a bottleneck"),
    "thin, mixed": (Cluster(8, racks="ABBABAAB", uplink=500), MIXED + "a bottleneck"),
    "shared": (Cluster(8, racks="AAAABBBB", uplink=1000), HALVES + "too slow to share"),
    "shared, mixed": (Cluster(8, racks="ABBABAAB", uplink=1000), MIXED + "too slow to share"),
    "three shared": (Cluster(12, racks="AAABBBBBCCCC", uplink=1000), r".* 3 racks \(h1, h2 and h3\).* share"),
    "two slow": (Cluster(8, slow=both("h3", 500) | both("h6", 100)), "Node h6 is slow:", "Node h3 is slow:"),
    "slow, lossy": (
        Cluster(8, slow=both("h3", 500), lossy=both("h6", 0.01)),
        ".*h3 is slow:",
        ".*h6 is lossy:",
    ),
    "thin, slow": (
        Cluster(8, racks="AAAABBBB", uplink=300, slow={("h2", "*"): 50}),
        "Node h2 is slow when sending",
        HALVES + "a bottleneck",
    ),
    "shared, slow": (
        Cluster(8, racks="AAAABBBB", uplink=1000, slow={("h2", "*"): 50}),
        "Node h2 is slow when sending",
        HALVES + "too slow",
    ),
    "one of four rails": (
        Cluster(128, slow=both("h77", 770), noise=0.01),
        "Node h77 is slow: 7.. .* of 9.. ",
    ),
    "three fast pairs": (
        Cluster(
            16, 3000, slow={(f"h{a}", f"h{b}"): 1000 for a in range(17) for b in range(17) if a + b != 7}
        ),
    ),
    "half slow": (Cluster(8, slow=first_hosts(4, 100)), "Nodes h1, h2, h3 and h4 are slow:"),
    "most slow": (Cluster(8, slow=first_hosts(5, 500)), "Nodes h1, h2, h3, h4 and h5 are slow:"),
    "most of many slow": (Cluster(128, slow=first_hosts(70, 500)), "Nodes h1, .* and 65 more are slow:"),
    "one much slower": (Cluster(16, slow=first_hosts(3, 700) | both("h12", 10)), ".* and h12 has only"),
    "many, shared, slow": (
        Cluster(128, racks=EIGHT_RACKS, uplink=4000, slow=both("h77", 300)),
        "The uplink between the 8 racks",
        "Node h77 is slow",
    ),
    "many slow": (
        Cluster(128, slow={(f"h{number}", "*"): 400 for number in range(4, 128, 5)}),
        "Nodes h4, h9, h14, h19, h24 and 20 more are slow when sending",
    ),
    "many, thin": (
        Cluster(128, racks=UNEQUAL_RACKS, uplink=200),
        "The uplink between the 6 racks .* is a bottleneck",
    ),
    "many, shared": (Cluster(128, racks=EIGHT_RACKS, uplink=4000), "The uplink between the 8 racks .* share"),
    "many, unequal": (Cluster(128, racks=UNEQUAL_RACKS, uplink=4000), "The uplink.* too slow to share"),
}


def network_of(cluster):
    return links.read(cluster.write("a.links.csv"), "a")


@pytest.mark.parametrize("name", CASES)
def test_each_cause_is_one_finding(name):
    cluster, *expected = CASES[name]
    titles = [cause.finding.title for cause in network_of(cluster).causes]
    assert len(titles) == len(expected) and all(map(re.match, expected, titles)), titles


@pytest.mark.parametrize("rate", range(770, 850, 20))
def test_a_host_near_the_limit_is_not_taken_for_racks_or_pairs(rate):
    for seed in range(6):
        faults = network_of(Cluster(8, slow=both("h2", rate), seed=seed)).diagnosis.faults
        assert all(fault.hosts == ["h2"] for fault in faults)


@pytest.mark.parametrize(
    "dips, expected",
    [
        ({"h1,h3": 0.006, "h3,h2": 0.25, "h4,h3": 0.45}, ["Node h3 is intermittent"]),
        ({"h1,h3": 0.05, "h3,h5": 0.05}, ["Node h3 is intermittent"]),
        ({"h1,h3": 0.05}, ["The link from h1 to h3 is intermittent"]),
        ({"h1,h3": 0.46, "h3,h2": 0.65, "h4,h3": 0.82}, []),  # as healthy hosts had under load
    ],
)
def test_a_transfer_that_stalls_is_a_finding_although_its_link_is_fast_at_other_times(dips, expected):
    path = Cluster(6).write("a.links.csv")
    with path.open("a") as file:
        for number, (pair, share) in enumerate(dips.items(), 1000):
            file.write(f"{pair},25,{0.125 * share},{number},1,1,900,0,0,0,0,0\n")
    assert [cause.finding.title.partition(":")[0] for cause in links.read(path, "a").causes] == expected


def test_the_limit_follows_the_hosts_of_a_job():
    network = network_of(Cluster(8, 800, racks="AAAABBBB", uplink=160, slow={("h2", "*"): 40}, noise=0))
    assert network.sites == [["h1", "h2", "h3", "h4"], ["h5", "h6", "h7", "h8"]]
    # In an allreduce of 1,000 bytes, each of four hosts sends 1,500, and each of two racks 1,000.
    for hosts, microseconds, affected in (
        ("h5 h6 h7 new", 1500 / 100, [False, False]),
        ("h1 h2 h3 h4", 1500 / 5, [True, False]),
        ("h3 h4 h5 h6", 1000 / 20, [False, True]),
    ):
        assert network.transfer_us(hosts.split(), 1500) == pytest.approx(microseconds)
        assert [cause.affects(hosts.split()) for cause in network.causes] == affected
    network = network_of(Cluster(4, late=both("h4", 900), noise=0))
    assert [network.latency_us(["h1", other]) for other in ("h2", "h4")] == [25, 900]
    assert not network.sites


def test_a_damaged_file_is_an_error_with_its_line():
    path = Cluster(8, noise=0).write("a.links.csv")
    start = "".join(path.read_text().splitlines(True)[:3])
    for text, error in (
        (start, "3: the file ends after 2 of the 4 pairs"),
        (start + "h1,h2,2", "4: 3 columns"),
        (start.replace("0.125", "0"), "2: .*GBps is 0"),
        (start.replace("lost", "other"), "2: .*'lost' is missing"),
    ):
        path.write_text(text)
        with pytest.raises(InputError, match=f"a.links.csv:{error}"):
            links.read(path, "a")


def test_one_slow_sender_of_a_thousand_is_a_row_of_the_heat_map():
    from tutti_report.drawing import cells_of

    chart = links.section_of(network_of(Cluster(1000, 800, slow={("h617", "*"): 80}))).charts[0]
    labels, cells = cells_of(chart)
    assert len(labels) < 50
    dark = [label for label, row in zip(labels, cells) if all(math.isnan(cell) or cell < 100 for cell in row)]
    assert dark == ["h617"]


def test_the_file_alone_makes_a_page(capsys):
    assert main([str(Cluster(4, lossy=both("h4", 0.02)).write("a.links.csv"))]) == 0
    assert "Node h4 is lossy" in capsys.readouterr().out
    assert 'alt="Packet loss between nodes"' in Path("report.html").read_text()


def test_the_report_reads_what_the_program_writes(tutti):
    command = "bench --links --seconds 0.3 --emulate-link 100mbit,1ms --link-rate 1gbit"
    path = Path("a.links.csv")
    path.write_text(tutti(f"{command} --format csv", ranks=3))
    network = links.read(path, "a")
    assert len(network.links) == 6
    assert network.latency_us(network.hosts) >= 1000  # load can only add to it
    assert sum(link.pause_us > 0 for link in network.links) == 3 and len(network.diagnosis.cpu_speeds) == 3
    assert any(re.match("All links are slow: .* 1 Gbit/s", cause.finding.title) for cause in network.causes)
    assert "3 nodes: 3 of 3 pairs" in tutti(command, ranks=3)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("", "all ranks are on one node"),
        ("-e 1M", "--maxbytes has no effect"),
        ("--format osu", "choose table or csv"),
    ],
)
def test_the_program_rejects_what_it_cannot_measure(tutti, options, error):
    assert error in tutti(f"bench --links {options}", status=2)
