"""Image classifiers, selected by name. Torchvision is imported only for the models that come from it."""

from __future__ import annotations

import difflib
import math

import torch
from torch import nn

from pushreduce.settings.error_text import MissingExtraError, explain_missing_extras

_OWN_MODELS = ("mlp", "lenet", "cnn", "resnet18-cifar")


def check_model_name(name: str) -> None:
    """Raises a ValueError that suggests similar names if `build_model` does not know `name`."""
    if name in _OWN_MODELS:
        return
    try:
        with explain_missing_extras():
            from torchvision import models
    except MissingExtraError as error:
        raise ValueError(f"the model {name!r} is none of {', '.join(_OWN_MODELS)}, and {error}") from None

    known = [*_OWN_MODELS, *models.list_models(module=models)]
    if name not in known:
        similar = difflib.get_close_matches(name.lower(), known)
        hint = f"did you mean {' or '.join(similar)}?" if similar else "see torchvision.models for the names"
        if "/" in name:
            hint = "for a pretrained language model, add --recipe fine-tune or --recipe lora"
        raise ValueError(f"unknown model {name!r}; {hint}")


def build_model(name: str, image_shape: tuple[int, ...], num_classes: int) -> nn.Module:
    """Builds a float32 classifier on the CPU that maps [batch, *image_shape] to logits [batch, num_classes].

    The weights are initialised from torch's global generator.

    Raises:
        ValueError: The model is unknown or does not accept images of this shape.
    """
    check_model_name(name)
    if name == "mlp":
        return _build_mlp(image_shape, num_classes)
    if name == "lenet":
        return _build_lenet(image_shape, num_classes)
    if name == "cnn":
        return SmallCNN(image_shape, num_classes)
    if name == "resnet18-cifar":
        return _build_resnet18_cifar(image_shape[0], num_classes)
    return _build_torchvision(name, image_shape, num_classes)


class SmallCNN(nn.Sequential):
    """A network of three convolutions with GroupNorm and two linear layers, for images of at least 8x8 pixels.

    It has 260,602 parameters for 1x28x28 images and 10 classes. Small images keep their resolution in the first layer.
    The last pooling leaves 2 to 5 pixels per side, which keeps the first linear layer small.
    """

    def __init__(self, image_shape: tuple[int, ...], num_classes: int) -> None:
        num_channels, height, width = image_shape
        if min(height, width) < 8:
            raise ValueError(f"the model cnn needs images of 8x8 or more, not {height}x{width}")
        first = 2 if min(height, width) >= 16 else 1
        sides = (height // first // 2, width // first // 2)
        last = (max(2, sides[0] // 3), max(2, sides[1] // 3))
        num_features = 128 * (sides[0] // last[0]) * (sides[1] // last[1])
        super().__init__(
            nn.Conv2d(num_channels, 32, kernel_size=3, padding=1),
            nn.GroupNorm(8, 32),
            nn.ReLU(),
            nn.MaxPool2d(first),
            nn.Conv2d(32, 64, kernel_size=3, padding=1),
            nn.GroupNorm(8, 64),
            nn.ReLU(),
            nn.MaxPool2d(2),
            nn.Conv2d(64, 128, kernel_size=3, padding=1),
            nn.GroupNorm(8, 128),
            nn.ReLU(),
            nn.MaxPool2d(last),
            nn.Flatten(),
            nn.Linear(num_features, 144),
            nn.ReLU(),
            nn.Linear(144, num_classes),
        )


def _build_mlp(image_shape: tuple[int, ...], num_classes: int) -> nn.Module:
    """Builds a perceptron with one hidden layer of 64 units (50,890 parameters for 1x28x28 images and 10 classes).

    A step takes a fraction of a millisecond, so one CPU can simulate many ranks.
    """
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(math.prod(image_shape), 64),
        nn.ReLU(),
        nn.Linear(64, num_classes),
    )


def _build_lenet(image_shape: tuple[int, ...], num_classes: int) -> nn.Module:
    """Builds LeNet-5 (LeCun et al. 1998) with ReLU and max pooling, a convolutional network as fast as the MLP.

    It has 61,706 parameters for 1x28x28 images and 10 classes. Images smaller than 12x12 raise a ValueError.
    """
    num_channels, height, width = image_shape
    if min(height, width) < 12:
        raise ValueError(f"the model lenet needs images of 12x12 or more, not {height}x{width}")
    num_features = 16 * ((height // 2 - 4) // 2) * ((width // 2 - 4) // 2)
    return nn.Sequential(
        nn.Conv2d(num_channels, 6, kernel_size=5, padding=2),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(6, 16, kernel_size=5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(num_features, 120),
        nn.ReLU(),
        nn.Linear(120, 84),
        nn.ReLU(),
        nn.Linear(84, num_classes),
    )


def _build_resnet18_cifar(num_channels: int, num_classes: int) -> nn.Module:
    """Builds a ResNet-18 for small images, with a 3x3 stem that keeps the resolution and no max pooling."""
    from torchvision.models import resnet18

    model = resnet18(weights=None, num_classes=num_classes, zero_init_residual=True)
    model.conv1 = nn.Conv2d(num_channels, 64, kernel_size=3, stride=1, padding=1, bias=False)
    nn.init.kaiming_normal_(model.conv1.weight, mode="fan_out", nonlinearity="relu")
    model.maxpool = nn.Identity()
    return model


def _build_torchvision(name: str, image_shape: tuple[int, ...], num_classes: int) -> nn.Module:
    from torchvision import models

    if image_shape[0] != 3:
        raise ValueError(
            f"the model {name} needs colour images, but these are greyscale; use --model cnn or resnet18-cifar"
        )
    options = {}
    builder = models.get_model_builder(name)
    if builder.__module__ == models.resnet.__name__:
        # Every residual block starts as the identity, as in Goyal et al. 2017, section 5.1. Large learning rates need
        # this, and it has been standard in training recipes since.
        options = {"zero_init_residual": True}
    elif name in ("googlenet", "inception_v3"):
        # With their auxiliary classifiers, these models would return a tuple in training, whose losses need weighting.
        options = {"aux_logits": False, "init_weights": True}
    model = builder(weights=None, num_classes=num_classes, **options)
    # Many architectures have a minimum or fixed image size, which they check only in forward().
    model.eval()
    try:
        with torch.no_grad():
            model(torch.zeros(1, *image_shape))
    except (RuntimeError, AssertionError, ValueError) as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise ValueError(
            f"the model {name} cannot take {image_shape[1]}x{image_shape[2]} images ({reason}); "
            "choose another --image-size or --model"
        ) from error
    return model.train()
