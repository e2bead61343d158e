from programs import own_folder  # noqa: F401 (a fixture)
