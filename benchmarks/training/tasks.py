"""The suite of convergence.py: tiny models of many kinds, each with a recipe that suits DDP."""

import copy
import functools
import gzip
import itertools
import math

import torch
from measuring.datasets import installed
from torch import nn
from torch.nn import functional
from tutti_report.command_line import Failure

WARMUP_STEPS = 32


class Task:
    """A model with its data and its recipe, by default for classification.

    A subclass has `lr`, `batch_size`, create() for the model, `test` with the held-out inputs and targets,
    and batch() unless it overrides batches().
    """

    steps = None
    ranks = 4
    clips = True

    def optimizer(self, parameters, lr):
        return torch.optim.AdamW(parameters, lr, betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    def schedule(self, step, progress):
        """Returns the factor of the learning rate. progress(step) is the part of the run that is over."""
        return min((step + 1) / WARMUP_STEPS, cosine(progress(step)))

    def batches(self, size, rank, seed):
        """Returns an endless iterator."""
        random = torch.Generator().manual_seed(seed)
        return (self.batch(size, random) for _ in itertools.count())

    def loss(self, outputs, targets):
        return functional.cross_entropy(outputs.float(), targets)


def cosine(part):
    return 0.5 + 0.5 * math.cos(math.pi * part)


def bytes_of(*paths):
    content = b"".join(
        gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes() for path in paths
    )
    if not content:
        raise Failure(f"'{paths[0]}' is empty")
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def fashion_mnist(part):
    """Returns the images and labels of "train" or "t10k"."""
    folder = installed("fashion-mnist")
    images = bytes_of(folder / f"{part}-images-idx3-ubyte.gz")[16:]
    labels = bytes_of(folder / f"{part}-labels-idx1-ubyte.gz")[8:]
    return images.view(-1, 1, 28, 28), labels.long()


@functools.cache
def small_images(part):
    """Returns Fashion-MNIST at half its resolution, flat and normalized."""
    images, labels = fashion_mnist(part)
    pooled = torch.cat([functional.avg_pool2d(each.float(), 2) for each in images.split(2000)])
    return (pooled.flatten(1) - 73) / 82, labels


def mlp(*widths, activation=nn.ReLU):
    layers = []
    for inputs, outputs in itertools.pairwise(widths):
        layers += [nn.Linear(inputs, outputs), activation()]
    return nn.Sequential(*layers[:-1])


class Small(Task):
    """The defaults of the suite: an MLP on Fashion-MNIST, with AdamW and a cosine decay."""

    steps = 600
    lr = 0.01
    batch_size = 16
    clips = False

    def __init__(self):
        self.train = self.data("train")
        self.test = self.data("t10k")

    def data(self, part):
        return small_images(part)

    def create(self):
        return mlp(196, 32, 32, 10)

    def optimizer(self, parameters, lr):
        return torch.optim.AdamW(parameters, lr, fused=True)

    def schedule(self, step, progress):
        return self.rate_at(progress(step + 0.5))

    def rate_at(self, part):
        return min(part / 0.05, cosine(part))

    def samples(self, count, rank):
        rows = torch.randint(len(self.train[0]), [count])
        return [each[rows] for each in self.train]

    def batches(self, size, rank, seed):
        torch.manual_seed(seed)  # also for dropout
        while True:
            inputs, targets = self.samples(self.steps * size, rank)
            yield from zip(inputs.split(size), targets.split(size))


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Cnn(Small):
    """A residual CNN with BatchNorm; SGD with momentum and one cycle."""

    steps = 500
    lr = 0.15

    def create(self):
        def layer(*shape):
            return nn.Conv2d(*shape, bias=False), nn.BatchNorm2d(shape[1]), nn.ReLU()

        return nn.Sequential(
            nn.Unflatten(1, (1, 14, 14)),
            *layer(1, 12, 5, 3),
            Residual(*layer(12, 12, 3, 1, 1)),
            nn.Flatten(),
            nn.Linear(192, 10),
        )

    def optimizer(self, parameters, lr):
        return torch.optim.SGD(parameters, lr, momentum=0.9, nesterov=True, weight_decay=5e-4, fused=True)

    def rate_at(self, part):
        return min(part / 0.25, (1 - part) / 0.75)


class Short(Small):
    """Few steps at a cautious rate, as in fine-tuning."""

    steps = 150
    lr = 0.002
    ranks = 8


class Bf16(Small):
    """Parameters, gradients and moments in bf16."""

    lr = 0.003

    def data(self, part):
        images, labels = small_images(part)
        return images.bfloat16(), labels

    def create(self):
        return super().create().bfloat16()


class Sites(Small):
    """Each rank has its own mix of the classes: four fifths of its samples are from about two of them."""

    ranks = 8

    def samples(self, count, rank):
        images, labels = self.train
        is_own = ((labels + torch.rand(len(labels))) * self.ranks / 10).long() == rank
        rows = torch.multinomial(0.2 + 0.8 * self.ranks * is_own, count, replacement=True)
        return images[rows], labels[rows]


class Synthetic(Small):
    """Generated samples, and the squared error."""

    def __init__(self):
        torch.manual_seed(0)
        self.test = self.samples(20000, 0)

    def loss(self, outputs, targets):
        return functional.mse_loss(outputs, targets)


class Factorization(nn.Embedding):
    def forward(self, pairs):
        users, items = super().forward(pairs).unbind(1)
        return (users * items).sum(1)


class Recommender(Synthetic):
    """Matrix factorization with Adagrad. Users and items follow Zipf's law, so most rows are rare."""

    lr = 0.2
    batch_size = 32
    rows = 1000

    def create(self):
        table = Factorization(2 * self.rows, 8)
        nn.init.normal_(table.weight, std=0.05)
        return table

    def optimizer(self, parameters, lr):
        return torch.optim.Adagrad(parameters, lr, fused=True)

    def rate_at(self, part):
        return 1

    def samples(self, count, rank):
        fixed = torch.Generator().manual_seed(0)
        truth = 0.7 * torch.randn(2 * self.rows, 4, generator=fixed)
        frequencies = 1 / (torch.randperm(self.rows, generator=fixed) + 10)
        pairs = torch.multinomial(frequencies, 2 * count, replacement=True).view(-1, 2)
        pairs[:, 1] += self.rows
        return pairs, truth[pairs].prod(1).sum(1) + 0.3 * torch.randn(count)


class Regression(Synthetic):
    """A smooth function without noise, fitted precisely; the rate falls tenfold twice."""

    steps = 800

    def create(self):
        return mlp(3, 32, 32, 1, activation=nn.SiLU)

    def rate_at(self, part):
        return 1 if part < 0.5 else 0.1 if part < 0.75 else 0.01

    def samples(self, count, rank):
        x = 2 * torch.rand(count, 3) - 1
        return x, (2 * x[:, :1]).sin() * x[:, 1:2] + x[:, 2:].square()


class QuantizingAutoencoder(nn.Module):
    """Its codebook is a buffer that follows moving averages, and replaces unused codes by samples."""

    def __init__(self, codes=32, width=8):
        super().__init__()
        self.encoder = mlp(196, 32, width)
        self.decoder = mlp(width, 32, 196)
        self.register_buffer("counts", torch.zeros(codes, 1))
        self.register_buffer("codes", torch.zeros(codes, width))

    @torch.no_grad()
    def quantize(self, z):
        chosen = functional.one_hot(torch.cdist(z, self.codes).argmin(1), len(self.codes)).float()
        nearest = chosen @ self.codes
        if self.training:
            sums = (self.codes * self.counts).lerp(chosen.T @ z, 0.05)
            self.counts.lerp_(chosen.sum(0)[:, None], 0.05)
            is_unused = self.counts < 0.05
            self.codes.copy_(
                torch.where(is_unused, z[torch.randint(len(z), [len(sums)])], sums / self.counts)
            )
            self.counts.masked_fill_(is_unused, 0.2)
        return nearest

    def forward(self, x):
        """Returns the reconstruction, and in training the commitment loss."""
        z = self.encoder(x)
        nearest = self.quantize(z)
        commitment = functional.mse_loss(z, nearest) if self.training else 0
        return self.decoder(z + (nearest - z).detach()), commitment


class Vqvae(Small):
    """An autoencoder with vector quantization."""

    steps = 300
    lr = 0.003
    batch_size = 32

    def data(self, part):
        images, _ = small_images(part)
        return images, images

    def create(self):
        return QuantizingAutoencoder()

    def loss(self, outputs, targets):
        reconstruction, commitment = outputs
        return functional.mse_loss(reconstruction, targets) + 0.25 * commitment


class MeanOfTokens(nn.Module):
    def forward(self, hidden):
        return (hidden[0] if isinstance(hidden, tuple) else hidden).mean(1)  # a tuple before transformers 5


class Finetune(Small):
    """The first layer of MiniLM and a new head learn the topics of fortunes. It downloads that model."""

    steps = 80
    lr = 2e-5
    batch_size = 4
    topics = ("computers", "politics", "science", "songs-poems", "men-women", "definitions")

    def __init__(self, name="sentence-transformers/all-MiniLM-L6-v2", length=12, held_out=600):
        try:
            import transformers
        except ImportError:
            raise Failure("the task finetune needs transformers; install it with pip") from None
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        rows = []
        for label, topic in enumerate(self.topics):
            texts = (installed("fortunes") / topic).read_text(errors="ignore").split("\n%\n")
            tokens = tokenizer(texts, truncation=True, max_length=length).input_ids
            rows += [[*each, label] for each in tokens if len(each) == length]
        rows = torch.tensor(rows)[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
        bert = transformers.AutoModel.from_pretrained(name)
        self.layer = bert.encoder.layer[0]
        data = bert.embeddings(rows[:, :-1]).detach(), rows[:, -1]
        self.train = [each[held_out:] for each in data]
        self.test = [each[:held_out] for each in data]

    def create(self):
        return nn.Sequential(
            copy.deepcopy(self.layer), MeanOfTokens(), nn.Linear(384, len(self.topics))
        ).train()

    def rate_at(self, part):
        return 1 - part


SUITE = {
    each.__name__.lower(): each
    for each in (Cnn, Recommender, Bf16, Sites, Regression, Vqvae, Short, Finetune)
}
