"""Projects: separate namespaces for containers, profiles, images and volumes, with limits and restrictions."""
