"""Compares JSON with a release's recorded output. Additions are allowed; removals and changes are not."""

import re

TYPES = {dict: "object", list: "array", str: "string", bool: "boolean", int: "number", float: "number"}
NODE_ID = re.compile("[0-9A-Z]{26}")
# The changelog of 0.10.0 gives the replacement for each.
REMOVED_FIELDS = ("brake", "loopback", "ping_deadline", "unprotected")


def shape(value, path=""):
    """Returns a `PATH:TYPE` entry for each nested value. The elements of an array share one path."""
    entries = {f"{path}:{TYPES.get(type(value), 'null')}"}
    if isinstance(value, dict):
        for key, inner in value.items():
            entries |= shape(inner, f"{path}.{NODE_ID.sub('ID', key)}")
    elif isinstance(value, list):
        for inner in value:
            entries |= shape(inner, f"{path}[]")
    return entries


def is_removed(entry: str) -> bool:
    """Whether an entry is about a field that was removed on purpose, or about anything inside such a field."""
    return any(field in REMOVED_FIELDS for field in re.findall(r"\.(\w+)", entry))


def missing_entries(old, new, settled=True):
    """Returns the entries of the old shape that the new one lacks. An old null matches every type.

    The response to a write shows a transient state, so unless `settled` is set, a new null or empty array also matches.
    """
    paths = {entry.rpartition(":")[0] for entry in new}
    unset = []
    for path in () if settled else paths - {""}:
        if f"{path}:null" in new:
            unset += [f"{path}:", f"{path}.", f"{path}["]
        elif f"{path}:array" in new and f"{path}[]" not in paths:
            unset.append(f"{path}[")
    lost = set(old) - new - {f"{path}:null" for path in paths}
    lost = {entry for entry in lost if not is_removed(entry)}
    return sorted(entry for entry in lost if not entry.startswith(tuple(unset)))


def changed_values(old, new, ignore=(), path=""):
    """Describes each value of `old` that differs in `new`. Fields named in `ignore` are not compared."""
    if isinstance(old, dict) and isinstance(new, dict):
        ignore = (*ignore, *REMOVED_FIELDS)
        pairs = [(key, value, new.get(key, "(absent)")) for key, value in old.items() if key not in ignore]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = zip(range(len(old)), old, new)
    else:
        return [] if old == new else [f"{path}: {old!r} is now {new!r}"]
    return [line for key, before, current in pairs for line in changed_values(before, current, ignore, f"{path}.{key}")]
