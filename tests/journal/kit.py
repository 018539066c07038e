"""What every disk of a journal must do."""

from p2pfl.journal.disk import Disk

__all__ = ["check_disk"]


async def check_disk(disk: Disk) -> None:
    """On an empty one."""
    assert list(disk.names()) == []
    assert disk.read("a") is None
    await disk.write("a", b"one")
    await disk.write("b", b"")
    assert sorted(disk.names()) == ["a", "b"]
    assert disk.read("a") == b"one"
    assert disk.read("b") == b""
    await disk.write("a", b"two")
    assert disk.read("a") == b"two"
    for content in (b"longer than the former content", b"3", b"of middle length"):
        await disk.overwrite("a", content, b"!")
        assert disk.read("a") == content + b"!"
    await disk.delete("a")
    await disk.overwrite("a", b"new", durable=False)
    assert disk.read("a") == b"new"
    await disk.delete("a")
    await disk.delete("a")
    assert list(disk.names()) == ["b"]
