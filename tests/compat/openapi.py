"""Compares a release's OpenAPI document with the current one. Schema names and descriptions are ignored."""

from shapes import is_removed

# Each scope includes those before it.
SCOPES = ["public", "metrics", "read", "operate", "admin"]
# Tags that specify which callers may use an operation.
CALLER_TAGS = {"control", "app-socket", "worker-socket", "site"}


def resolve(document, value):
    while "$ref" in value:
        keys, value = value["$ref"].split("/")[1:], document
        for key in keys:
            value = value[key]
    return value


def fields(document, schema, path):
    """Flattens a schema into facts: `PATH:TYPE` and `PATH=VALUE` if allowed, `PATH!` if required and non-null."""
    schema = resolve(document, schema)
    types = schema.get("type", [] if schema.keys() & {"allOf", "anyOf", "oneOf"} else "any")
    facts = {f"{path}:{each}" for each in ([types] if isinstance(types, str) else types)}
    facts |= {f"{path}={value}" for value in schema.get("enum", ())}
    for name, inner in schema.get("properties", {}).items():
        facts |= fields(document, inner, f"{path}.{name}")
    facts |= {f"{path}.{name}!" for name in schema.get("required", ()) if f"{path}.{name}:null" not in facts}
    for key, step in (("items", "[]"), ("additionalProperties", ".*")):
        if isinstance(schema.get(key), dict):
            facts |= fields(document, schema[key], path + step)
    for part in schema.get("allOf", ()):
        facts |= fields(document, part, path)
    variants = [fields(document, each, path) for each in schema.get("anyOf", schema.get("oneOf", ()))]
    objects = [each for each in variants if f"{path}:object" in each]
    # A field is required only if every variant requires it.
    return facts | {fact for each in variants for fact in each if fact[-1] != "!" or all(fact in o for o in objects)}


def describe(document, operation):
    accepted = [each["token"][0] for each in operation.get("security", ())]
    # `forward` is outside the order of scopes, and only ever an alternative to `admin`.
    scope = min((SCOPES.index(each) for each in accepted if each != "forward"), default=0)
    facts = {f"scope={each}" for each in SCOPES[scope:]} | {f"tag={tag}" for tag in CALLER_TAGS & {*operation["tags"]}}
    for parameter in operation.get("parameters", ()):
        path = f"{parameter['in']} {parameter['name']}"
        facts |= fields(document, parameter["schema"], path) | ({f"{path}!"} if parameter["required"] else set())
    for body in operation.get("requestBody", {}).get("content", {}).values():
        facts |= fields(document, body.get("schema", {}), "request")
    for status, response in operation["responses"].items():
        response = resolve(document, response)
        for name, part in (response.get("headers", {}) | response.get("content", {})).items():
            facts |= fields(document, part.get("schema", {}), f"response {status} {name}")
    return facts


def operations(document):
    paths = document["paths"]
    return {f"{verb.upper()} {path}": describe(document, each) for path in paths for verb, each in paths[path].items()}


def breaking_changes(old, new):
    """Returns one line per change that can break a client of the old document."""
    lines, current = [], operations(new)
    for route, before in operations(old).items():
        if route not in current:
            lines.append(f"{route}: was removed")
            continue
        for fact in sorted(before - current[route]):
            # A request field may become optional, and a response field may become non-null.
            if not fact.endswith(":null" if fact.startswith("response") else "!") and not is_removed(fact):
                lines.append(f"{route}: lacks {fact}")
        for fact in sorted(current[route] - before):
            parent, dot, _ = fact.rpartition(".")
            # Required fields inside a new object are harmless, because an old client never sends that object.
            if fact.endswith("!") and not fact.startswith("response") and (not dot or f"{parent}:object" in before):
                lines.append(f"{route}: requires {fact[:-1]}")
    return lines
