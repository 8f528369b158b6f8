"""Let commands take the name of a stack where they take that of an instance."""

from urllib.parse import quote, urlencode

from lxdnode.node.cli.client import Client


def instance_for(client: Client, project: str, name: str) -> str:
    """Return the instance through which the API is asked to act on NAME, which is an instance or a stack.

    An instance with that name comes first. If there is neither, the name is returned, and the API will report it.
    """
    query = urlencode({"project": project})
    if client.exists(f"/1.0/instances/{quote(name, safe='')}?{query}"):
        return name
    instances = client.request("GET", f"/1.0/instances?recursion=1&{query}")
    return min((instance["name"] for instance in instances if instance.get("stack") == name), default=name)
