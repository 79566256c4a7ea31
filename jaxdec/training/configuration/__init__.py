"""Config fields, their validation, and the objects that they describe."""
