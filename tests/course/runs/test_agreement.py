"""The agreement of a run's hosts survives a restart."""

from pathlib import Path

from p2pfl.course.runs.agreement import Agreement
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal


async def test_an_agreement_is_kept_to_the_last_bit(tmp_path: Path) -> None:
    kind = DataSchema(("age",), ("ill", "well"), (1,), level=1 / 3, scaling=Scaling((0.1,), (2e-5,)))
    assert Agreement.of(Journal(Folder(tmp_path), "run")) is None
    await Agreement(kind, "auto").keep(Journal(Folder(tmp_path), "run"))
    assert Agreement.of(Journal(Folder(tmp_path), "run")) == Agreement(kind, "auto")
