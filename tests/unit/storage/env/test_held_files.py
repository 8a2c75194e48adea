"""A held file survives the changes that other threads make at the same time."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from odradek.storage.env.held_files import HeldDir, HeldFiles
from odradek.storage.env.posix import PosixFileSystem
from odradek.storage.env.threads import Threads


def test_deleting_the_source_of_an_earlier_compaction_spares_the_next_one(tmp_path: Path) -> None:
    segment, deleted, renames = tmp_path / "0.log", tmp_path / "0.log.deleted", []
    segment.write_text("held")
    deleted.write_text("earlier")

    class InterruptedFileSystem(PosixFileSystem):
        def unlink(self, path: str) -> None:
            renames.append(pool.submit(files.rename, str(segment), str(deleted)))
            wait(renames, 0.2)  # it must not be able to finish
            super().unlink(path)

    files = HeldFiles(InterruptedFileSystem(), Threads(), str(tmp_path / "retained"))
    files.hold(directory := HeldDir(str(tmp_path), segment.name.__eq__))
    with ThreadPoolExecutor() as pool:
        files.unlink(str(deleted))
    renames[0].result()
    segment.write_text("later")
    files.rename(str(segment), str(deleted))
    assert files.access(directory, segment.name, lambda path: Path(path).read_text()) == "held"
