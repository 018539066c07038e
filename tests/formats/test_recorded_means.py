"""Only the means of format 8 are taken from the history."""

import json

from p2pfl.formats.door import upgraded


def test_the_record_of_an_endless_star_with_named_sites_stays_as_it_is(tmp_path):
    facts = {"seat": 0, "settings": {"course.quorum": "0"}, "names": {"1": "north"}}
    forgotten = {"round": 1, "numbers": {"round.average": 1}, "counted": ["north"]}
    means = [{"earlier": {"rounds": 100}}, {"maker": 0, "round": 100, "seats": [1], "ids": [], "weight": 1.0}]
    record = "".join(f"{json.dumps(line)}\n" for line in means)
    (tmp_path / "script.json").write_text(json.dumps(facts))
    (tmp_path / "group.history.jsonl").write_text(f"{json.dumps(forgotten)}\n")
    (tmp_path / "means.jsonl").write_text(record)
    upgraded(tmp_path).save()
    assert (tmp_path / "means.jsonl").read_text() == record
