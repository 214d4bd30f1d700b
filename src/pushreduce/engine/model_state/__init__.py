"""The state outside the parameters that an algorithm averages, which `consensus()` must make equal as well."""
