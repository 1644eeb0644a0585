"""Building the dashboard's scene from node statuses."""

from msgspec.structs import replace

from gossamer.node.daemon.dashboard.scene import NODES_MAX, MonitoredNode, SceneEdge, ShownRow, scene_of
from tests.cli.fake_node import PEERS, status_of
from tests.node.daemon.dashboard.canned import CONTRIBUTIONS, CURVE, member, watched

A, B, C = PEERS


def test_scene_includes_the_peers_of_a_monitored_node() -> None:
    peers = [
        member(B),
        member(C, relay=B),
        member("dead", state="suspect", connected=False, last_problem="hash"),
        member("left", state="left", connected=False),
    ]
    scene = scene_of([watched(peers=peers, problems=["no room: gossamer status"])])
    assert [(dot.key, dot.health, dot.watched) for dot in scene.dots] == [
        (A, "up", True),
        (B, "up", False),
        (C, "up", False),
        ("dead", "silent", False),
        ("left", "left", False),
    ]
    assert scene.links == [SceneEdge(A, B), SceneEdge(A, C, relay=B)]
    assert scene.rows[-1] == ShownRow("warning", "warn", "no room: gossamer status")
    assert [dot.state for dot in scene.dots[:2]] == ["training", "training"]


def test_testnet_nodes_are_drawn_from_their_own_status() -> None:
    all_linked = [
        watched(index, peers=[member(peer) for peer in PEERS if peer != PEERS[index]]) for index in range(3)
    ]
    scene = scene_of(all_linked)
    assert len(scene.dots) == 3
    assert {frozenset((link.a, link.b)) for link in scene.links} == {
        frozenset(pair) for pair in [(A, B), (A, C), (B, C)]
    }
    assert scene.sent == 3 * status_of(0).bytes_sent

    killed = MonitoredNode("node-3", "killed", all_linked[2].status)
    scene = scene_of([*all_linked[:2], killed])
    assert [dot.health for dot in scene.dots] == ["up", "up", "gone"]
    assert len(scene.links) == 1, "stale connections to a killed node are hidden"


def test_node_without_a_status_is_drawn() -> None:
    silent = MonitoredNode("node-1", "starting", None)
    scene = scene_of([silent, watched(1, peers=[])])
    assert [(dot.name, dot.health) for dot in scene.dots] == [("node-1", "silent"), ("node-2", "up")]
    assert [(dot.name, dot.state) for dot in scene_of([silent]).dots] == [("node-1", "starting")]
    assert scene_of([]).phase == "starting"


def test_large_swarm_is_truncated() -> None:
    crowd = [replace(member(f"peer-{number:04}"), step=number) for number in range(1000)]
    scene = scene_of([watched(peers=crowd)])
    assert len(scene.dots) == NODES_MAX
    assert scene.left_out == 1001 - NODES_MAX
    assert len(scene.links) == NODES_MAX - 1
    assert scene.dots[1].key == "peer-0999"


def test_testnet_shows_the_swarms_curve_the_fullest_count_and_the_longest_time_remaining() -> None:
    baseline = MonitoredNode(
        "alone", "training", status_of(2, curve=replace(CURVE, sample_size=1)), alone=True
    )
    late = watched(0, contributions=replace(CONTRIBUTIONS, merges_counted=3), remaining_s=40.0)
    scene = scene_of(
        [baseline, late, watched(1, curve=CURVE, contributions=CONTRIBUTIONS, remaining_s=720.0)]
    )
    assert (scene.held_out, scene.remaining) == (CURVE, "about 12m left")
    assert (scene.merges, scene.contributions_scope) == (12, "12 merges")
    assert [(each.name, each.share) for each in scene.contributors[:2]] == [("node-2", 0.6), ("node-1", 0.3)]
