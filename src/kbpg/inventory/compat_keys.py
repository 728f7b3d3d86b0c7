"""Accept the names that inventory keys had in kbpg 0.2, as every release since has done."""

from kbpg.inventory.document import InventoryProblem, Node

KEY_ALIASES = {"prove_every": "restore_test_every"}
"""Former names of keys under `backup:`, which remain valid."""


def resolve_key_aliases(root: Node) -> list[InventoryProblem]:
    """Give aliased keys their current names, in place. Return an error for each key that is set under both."""
    section = root.children.get("backup")
    problems = []
    for alias, key in KEY_ALIASES.items():
        if section and isinstance(section.value, dict) and alias in section.value:
            node = section.children.pop(alias)
            value = section.value.pop(alias)
            if key in section.value:
                text = f"is the former name of {key}, which is also set: remove one of them"
                problems.append(InventoryProblem(node.line, ("backup", alias), text))
            else:
                section.children[key] = node
                section.value[key] = value
    return problems
