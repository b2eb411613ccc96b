"""The index of event names finds every recorded name, and forgets those of trimmed dates."""

from cluster.machine.stored.schedules.tables.event_index import SLACK, EventIndex


def test_the_index_stays_small_and_complete() -> None:
    index = EventIndex()
    names = [f"orders:{number}" for number in range(5 * SLACK)]
    index.add("other", names[0], names[:1])
    for count, name in enumerate(names, 1):
        recorded = names[:count][-3:]
        index.add("orders", name, recorded)
        assert all("orders" in index.schedules(each) for each in recorded)
    assert sum(bool(index.schedules(each)) for each in names) < 2 * SLACK
    index.reset("orders")
    assert [each for name in names for each in index.schedules(name)] == ["other"]
