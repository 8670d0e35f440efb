"""Finds the witnesses' labelled blocks in a device file. No counter of pflex shows that compaction has moved any."""

from pathlib import Path

from witnesses.content import BLOCK, LABEL, MARK


class Places:
    """A witness writes each labelled block once. So one that later appears at another place was moved by the server."""

    def __init__(self, device_file: Path) -> None:
        self._file = device_file
        self._places = self._scan()
        self._labels = {label for label, _ in self._places}

    def moved_blocks(self) -> int:
        return len({label for label, _ in self._scan() - self._places} & self._labels)

    def _scan(self) -> set[tuple[bytes, int]]:
        with self._file.open("rb", buffering=256 * BLOCK) as file:
            labels = (block[LABEL] for block in iter(lambda: file.read(BLOCK), b""))
            return {(label, number) for number, label in enumerate(labels) if label.startswith(MARK)}
