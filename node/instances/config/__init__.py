"""The configuration keys of instances: their definitions, their validation, and the values derived from them."""
