"""The configuration keys of projects."""

from lxdnode.drivers.config import Key, Table, boolean
from lxdnode.node.projects.records import IMAGES_FEATURE, NETWORKS_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE

FEATURES = (IMAGES_FEATURE, PROFILES_FEATURE, VOLUMES_FEATURE)
"""The `features.*` keys that are enabled in a new project, unless the request sets them."""

PROJECT_KEYS = Table(
    'Invalid project configuration key "{key}"',
    [
        Key(IMAGES_FEATURE, boolean, doc="Use separate images and aliases. Enabled in a new project"),
        Key(PROFILES_FEATURE, boolean, doc="Use separate profiles. Enabled in a new project"),
        Key(VOLUMES_FEATURE, boolean, doc="Use separate custom volumes. Enabled in a new project"),
        Key(NETWORKS_FEATURE, boolean, doc="Cannot be enabled: all projects use the networks of the default project"),
        Key("user.*", doc="Free-form user data"),
    ],
)
