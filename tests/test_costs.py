"""The list of the most expensive files."""

from types import SimpleNamespace

from tests.costs import Costs


def test_a_slower_machine_lists_the_same_costs():
    def lines(slowness):
        costs = Costs()
        for file, cpu_s in (("cheap.py", 5), ("dear.py", 50), ("dear.py", 20)):
            costs.pytest_runtest_logreport(SimpleNamespace(fspath=file, duration=1, cpu_s=slowness * cpu_s))
        return list(costs.lines(unit_s=slowness))[1:]

    assert lines(3) == lines(1)
    assert [(each.split()[0], "over the budget" in each) for each in lines(3)] == [("70", True), ("5", False)]
