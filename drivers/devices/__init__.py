"""Container device types. Each type's module declares and implements its configuration keys."""
