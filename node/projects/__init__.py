"""Projects: separate namespaces for instances, profiles, images and volumes, with limits and restrictions."""
