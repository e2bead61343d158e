"""Callbacks that call synchronize() for the Trainer of Hugging Face and for Lightning.

Both packages are optional, and imported on first use. So their objects have the type Any.

Other callbacks may swap weights for an evaluation, as an EMA does, and the order of callbacks is the
program's. So the averaged model is not put in place by a callback, but by a wrapper around the framework's
whole evaluation.
"""
