"""Compares the OpenAPI document of a release with today's. Names of schemas and descriptions do not count."""

# Each scope includes those before it.
SCOPES = ["public", "metrics", "read", "operate", "admin"]
# The tags that say who may call an operation.
CALLERS = {"control", "app-socket", "worker-socket", "site"}


def resolve(document, value):
    while "$ref" in value:
        keys, value = value["$ref"].split("/")[1:], document
        for key in keys:
            value = value[key]
    return value


def fields(document, schema, path):
    """`PATH:TYPE` and `PATH=VALUE` for what the schema allows, and `PATH!` for what is required and never null."""
    schema = resolve(document, schema)
    types = schema.get("type", [] if schema.keys() & {"allOf", "anyOf", "oneOf"} else "any")
    found = {f"{path}:{each}" for each in ([types] if isinstance(types, str) else types)}
    found |= {f"{path}={value}" for value in schema.get("enum", ())}
    for name, inner in schema.get("properties", {}).items():
        found |= fields(document, inner, f"{path}.{name}")
    found |= {f"{path}.{name}!" for name in schema.get("required", ()) if f"{path}.{name}:null" not in found}
    for key, step in (("items", "[]"), ("additionalProperties", ".*")):
        if isinstance(schema.get(key), dict):
            found |= fields(document, schema[key], path + step)
    for part in schema.get("allOf", ()):
        found |= fields(document, part, path)
    variants = [fields(document, each, path) for each in schema.get("anyOf", schema.get("oneOf", ()))]
    objects = [each for each in variants if f"{path}:object" in each]
    # Required is only what every variant requires.
    return found | {fact for each in variants for fact in each if fact[-1] != "!" or all(fact in o for o in objects)}


def describe(document, operation):
    scope = min((SCOPES.index(each["token"][0]) for each in operation.get("security", ())), default=0)
    found = {f"scope={each}" for each in SCOPES[scope:]} | {f"tag={tag}" for tag in CALLERS & {*operation["tags"]}}
    for parameter in operation.get("parameters", ()):
        path = f"{parameter['in']} {parameter['name']}"
        found |= fields(document, parameter["schema"], path) | ({f"{path}!"} if parameter["required"] else set())
    for body in operation.get("requestBody", {}).get("content", {}).values():
        found |= fields(document, body.get("schema", {}), "request")
    for status, response in operation["responses"].items():
        response = resolve(document, response)
        for name, part in (response.get("headers", {}) | response.get("content", {})).items():
            found |= fields(document, part.get("schema", {}), f"response {status} {name}")
    return found


def operations(document):
    paths = document["paths"]
    return {f"{verb.upper()} {path}": describe(document, each) for path in paths for verb, each in paths[path].items()}


def broken(old, new):
    """A line for each change that can break a client of the old document."""
    lines, now = [], operations(new)
    for route, before in operations(old).items():
        if route not in now:
            lines.append(f"{route}: is gone")
            continue
        for fact in sorted(before - now[route]):
            # A request may require less, and a response may stop being null.
            if not fact.endswith(":null" if fact.startswith("response") else "!"):
                lines.append(f"{route}: lacks {fact}")
        for fact in sorted(now[route] - before):
            parent, dot, _ = fact.rpartition(".")
            # An old client sends no object that is new.
            if fact.endswith("!") and not fact.startswith("response") and (not dot or f"{parent}:object" in before):
                lines.append(f"{route}: requires {fact[:-1]}")
    return lines
