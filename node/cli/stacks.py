"""Let commands accept the name of a stack in place of the name of an instance."""

from urllib.parse import quote, urlencode

from lxdnode.node.cli.client import Client


def instance_for(client: Client, project: str, name: str) -> str:
    """Return the instance to name in an API request that acts on `name`, which is an instance or a stack.

    If both an instance and a stack have the name, the instance is meant. If neither exists, `name` is returned
    unchanged, so that the API reports the error.
    """
    query = urlencode({"project": project})
    if client.exists(f"/1.0/instances/{quote(name, safe='')}?{query}"):
        return name
    instances = client.request("GET", f"/1.0/instances?recursion=1&{query}")
    return min((instance["name"] for instance in instances if instance.get("stack") == name), default=name)
