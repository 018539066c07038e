"""Small tables of molecules, and folders of graphs."""

import random
from pathlib import Path

RINGS = ("", "c1ccccc1", "C1CCCCC1", "c1ccncc1", "C1CC1")


def molecules(file: Path, rows: int = 60, more: str = "") -> str:
    """Write chains with rings. `acid`: whether the chain ends in oxygen; `size`: its atoms; `ring`: often empty."""
    draw, lines = random.Random(file.name), ["name,smiles,acid,size,ring\n"]
    for row in range(rows):
        size, acid, ring = draw.randint(1, 5), draw.randint(0, 1), draw.choices(RINGS, (1, 4, 3, 2, 1))[0]
        aromatic = int("c" in ring) if row % 3 else ""
        lines.append(f"m{row},{'NO'[acid]}{'C' * size}{ring},{acid},{size * 10},{aromatic}\n")
    file.write_text("".join(lines) + more)
    return str(file)


def tu_folder(folder: Path, graphs: int = 12) -> Path:
    """Write paths of random length in the TU format, with labels of nodes and edges."""
    draw, raw = random.Random(0), folder / "PATHS" / "raw"
    files: dict[str, list[object]] = {name: [] for name in ("A", "graph_indicator", "node_labels", "edge_labels")}
    for graph in range(1, graphs + 1):
        first, size = len(files["node_labels"]) + 1, draw.randint(2, 6)
        files["graph_indicator"] += [graph] * size
        files["node_labels"] += [draw.randint(0, 2) for _ in range(size)]
        ends = sorted((a, b) for a in range(size) for b in range(size) if abs(a - b) == 1)
        files["A"] += [f"{first + a}, {first + b}" for a, b in ends]
        files["edge_labels"] += [min(pair) % 2 for pair in ends]
    raw.mkdir(parents=True)
    for name, lines in {**files, "graph_labels": [(-1, 1)[graph % 2] for graph in range(graphs)]}.items():
        (raw / f"PATHS_{name}.txt").write_text("".join(f"{line}\n" for line in lines))
    return raw
