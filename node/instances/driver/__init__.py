"""The interface between instance management and the instance drivers, and the state that they share."""
