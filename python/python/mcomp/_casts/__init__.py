"""Converting values in this process's memory to a dtype. Nothing here talks to a cluster."""
