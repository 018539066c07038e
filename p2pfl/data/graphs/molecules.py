"""Makes graphs of molecules from their SMILES, with RDKit.

The features of atoms and bonds are fixed, and do not depend on the data. So all sites agree on them without a message.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import torch

from p2pfl.data.stores.small_graphs import SmallGraphs
from p2pfl.errors import needs_package

__all__ = ["Molecules", "parse_smiles"]

_WHOLE = re.compile(r"\S+(\s+\|[^|]*\|)?")
"""A SMILES, perhaps with the extensions of CXSMILES. RDKit would take any other text after a space as a name."""
_ELEMENTS = ("C", "N", "O", "S", "F", "Cl", "Br", "I", "P", "B", "Si", "Se", "H", "Li", "Na", "K", "Mg", "Ca", "Zn")
_OF_ATOMS: Sequence[tuple[str, Sequence[object]]] = (
    ("GetSymbol", _ELEMENTS),
    ("GetDegree", (0, 1, 2, 3, 4)),
    ("GetFormalCharge", (-1, 0, 1)),
    ("GetTotalNumHs", (0, 1, 2, 3)),
    ("GetHybridization", (2, 3, 4)),  # RDKit's numbers of sp, sp2 and sp3
    ("GetIsAromatic", (True,)),
    ("IsInRing", (True,)),
)
"""RDKit's methods, each with the values that have a feature. All other values share one more feature."""
_OF_BONDS: Sequence[tuple[str, Sequence[object]]] = (
    ("GetBondTypeAsDouble", (1.0, 1.5, 2.0, 3.0)),
    ("GetIsConjugated", (True,)),
    ("IsInRing", (True,)),
)


class Molecules(NamedTuple):
    """The molecules that could be read."""

    graphs: SmallGraphs
    scaffolds: list[str]  # the SMILES of each one's Murcko scaffold; empty without a ring
    readable: npt.NDArray[np.bool_]  # for each of the texts


def parse_smiles(texts: Sequence[str | None]) -> Molecules:
    """Read molecules. Each bond is an edge in both directions, and hydrogen atoms are counted at their neighbour.

    Raises MissingPackage without RDKit.
    """
    with needs_package("data.smiles", "rdkit>=2023.9"):
        from rdkit import Chem, rdBase  # noqa: PLC0415 - an extra
        from rdkit.Chem.Scaffolds.MurckoScaffold import MurckoScaffoldSmiles  # noqa: PLC0415 - the same
    atoms, bonds, edges, counts, scaffolds = [], [], [], [], []
    readable = np.zeros(len(texts), np.bool_)
    with rdBase.BlockLogs():  # RDKit would print each text that it cannot read
        for row, text in enumerate(texts):
            whole = _WHOLE.fullmatch(text.strip()) if text and text.isascii() else None
            molecule = Chem.MolFromSmiles(whole[0]) if whole else None
            if molecule is None or not molecule.GetNumAtoms():
                continue
            readable[row] = True
            counts.append((molecule.GetNumAtoms(), 2 * molecule.GetNumBonds()))
            atoms += [_places(molecule.GetAtomWithIdx(at), _OF_ATOMS) for at in range(molecule.GetNumAtoms())]
            for bond in map(molecule.GetBondWithIdx, range(molecule.GetNumBonds())):
                ends = bond.GetBeginAtomIdx(), bond.GetEndAtomIdx()
                edges += [ends, ends[::-1]]
                bonds += [_places(bond, _OF_BONDS)] * 2
            Chem.RemoveStereochemistry(molecule)
            scaffolds.append(MurckoScaffoldSmiles(mol=molecule))  # type: ignore[no-untyped-call, unused-ignore]  # RDKit's
    nodes, links = _integers(counts, 2).unbind(1)
    graphs = SmallGraphs.of(nodes, links, _one_hot(atoms, _OF_ATOMS), _integers(edges, 2), _one_hot(bonds, _OF_BONDS))
    return Molecules(graphs, scaffolds, readable)


def _places(part: Any, properties: Sequence[tuple[str, Sequence[object]]]) -> list[int]:
    """For each property of an atom or a bond, the place of its value."""
    found = ((getattr(part, method)(), values) for method, values in properties)
    return [values.index(value) if value in values else len(values) for value, values in found]


def _one_hot(places: list[list[int]], properties: Sequence[tuple[str, Sequence[object]]]) -> torch.Tensor:
    columns = zip(_integers(places, len(properties)).T, properties, strict=True)
    return torch.cat([torch.eye(len(values) + 1)[column] for column, (_, values) in columns], 1)


def _integers(rows: Sequence[Sequence[int]], width: int) -> torch.Tensor:
    return torch.from_numpy(np.array(rows, np.int64).reshape(-1, width))
