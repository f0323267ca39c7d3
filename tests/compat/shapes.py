"""Compares JSON with what a release printed. Additions are allowed, removals and changes are not."""

import re

TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "number", float: "number"}
NODE_ID = re.compile("[0-9A-Z]{26}")


def shape(value, path=""):
    """`PATH:TYPE` for each value in it. The elements of an array share one path."""
    found = {f"{path}:{TYPES.get(type(value), 'null')}"}
    if isinstance(value, dict):
        for key, inner in value.items():
            found |= shape(inner, f"{path}.{NODE_ID.sub('ID', key)}")
    elif isinstance(value, list):
        for inner in value:
            found |= shape(inner, f"{path}[]")
    return found


def missing(old, new, settled=True):
    """What the old shape has and the new one lacks. An old null matches every type.

    The reply to a change shows a passing state. Unless `settled`, a null or an empty array therefore matches too.
    """
    paths = {entry.rpartition(":")[0] for entry in new}
    unset = []
    for path in () if settled else paths - {""}:
        if f"{path}:null" in new:
            unset += [f"{path}:", f"{path}.", f"{path}["]
        elif f"{path}:array" in new and f"{path}[]" not in paths:
            unset.append(f"{path}[")
    lost = set(old) - new - {f"{path}:null" for path in paths}
    return sorted(entry for entry in lost if not entry.startswith(tuple(unset)))


def changed(old, new, ignore=(), path=""):
    """The values of `old` that differ in `new`. Fields named in `ignore` are not compared."""
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = [(key, value, new.get(key, "(absent)")) for key, value in old.items() if key not in ignore]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = zip(range(len(old)), old, new)
    else:
        return [] if old == new else [f"{path}: {old!r} is now {new!r}"]
    return [line for key, before, now in pairs for line in changed(before, now, ignore, f"{path}.{key}")]
