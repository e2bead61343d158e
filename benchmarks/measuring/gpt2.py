"""The shapes of GPT-2's tensors, for benchmarks that take synthetic steps."""

import math
from typing import NamedTuple


class Model(NamedTuple):
    width: int
    layers: int
    vocabulary: int = 50257
    context: int = 1024

    def shapes(self):
        """Returns the shapes of all parameters, in the order of the forward pass."""
        width = self.width

        def linear(inputs, outputs):
            return [(inputs, outputs), (outputs,)]

        norm = [(width,), (width,)]
        attention = norm + linear(width, 3 * width) + linear(width, width)
        mlp = norm + linear(width, 4 * width) + linear(4 * width, width)
        return [(self.vocabulary, width), (self.context, width), *(attention + mlp) * self.layers, *norm]

    def adapter_shapes(self, rank=8):
        """Returns the shapes of LoRA's adapters for queries, keys and values."""
        return [(rank, self.width), (3 * self.width, rank)] * self.layers

    def parameters(self):
        return sum(map(math.prod, self.shapes()))


MODELS = {
    "tiny": Model(64, 4, vocabulary=1000),  # 0.3 million parameters, enough for a newcomer to download them
    "mini": Model(384, 8, vocabulary=16000),  # 21 million
    "gpt2": Model(768, 12),  # 124 million
    "gpt2-medium": Model(1024, 24),  # 355 million
}
