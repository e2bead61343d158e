"""The program's model and optimizers, as the engine sees them."""
