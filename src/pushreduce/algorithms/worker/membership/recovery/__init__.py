"""Recovery, which brings the shared model to a host that is new, has missed rounds or has drifted."""
