"""Tests that each image model either accepts the given images or rejects them with a one-line error."""

import pytest
import torch
from torch import nn

from pushreduce.workloads.images.models import build_model


def num_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


@pytest.mark.parametrize(
    "shape", [(1, 8, 8), (3, 8, 15), (1, 16, 16), (1, 28, 28), (3, 32, 32), (3, 50, 224)]
)
def test_cnn_takes_any_image_from_8x8(shape: tuple[int, int, int]) -> None:
    model = build_model("cnn", shape, num_classes=7)
    assert model(torch.zeros(2, *shape)).shape == (2, 7)
    assert num_parameters(model) < 700_000
    assert not any(isinstance(module, nn.modules.batchnorm._BatchNorm) for module in model.modules())


def test_cnn_has_about_260_thousand_parameters_on_fashion_mnist() -> None:
    assert num_parameters(build_model("cnn", (1, 28, 28), 10)) == 260_602


def test_mlp_takes_any_image() -> None:
    assert build_model("mlp", (3, 5, 7), 4)(torch.zeros(2, 3, 5, 7)).shape == (2, 4)
    assert num_parameters(build_model("mlp", (1, 28, 28), 10)) == 50_890


def test_lenet_has_the_published_size() -> None:
    assert num_parameters(build_model("lenet", (1, 28, 28), 10)) == 61_706


@pytest.mark.parametrize(("name", "side"), [("cnn", 8), ("lenet", 12)])
def test_smaller_images_are_refused(name: str, side: int) -> None:
    assert build_model(name, (1, side, side + 1), 10)(torch.zeros(2, 1, side, side + 1)).shape == (2, 10)
    with pytest.raises(ValueError, match=f"{side}x{side} or more, not {side - 1}x{side + 1}"):
        build_model(name, (1, side - 1, side + 1), 10)


@pytest.mark.parametrize("num_channels", [1, 3])
def test_resnet18_cifar_keeps_the_resolution_in_its_stem(num_channels: int) -> None:
    model = build_model("resnet18-cifar", (num_channels, 32, 32), num_classes=10)
    # The published size is 11,173,962 for 3 channels, and each missing channel removes 64 x 9 weights.
    assert num_parameters(model) == 11_173_962 - (3 - num_channels) * 64 * 9
    features = {}
    model.layer1.register_forward_hook(lambda _module, _inputs, output: features.update(layer1=output))
    assert model(torch.zeros(2, num_channels, 32, 32)).shape == (2, 10)
    assert features["layer1"].shape == (2, 64, 32, 32)


@pytest.mark.slow_except("resnet18-cifar", "resnet50")
@pytest.mark.parametrize("name", ["resnet18-cifar", "resnet50", "wide_resnet50_2"])
def test_residual_blocks_begin_as_the_identity(name: str) -> None:
    model = build_model(name, (3, 32, 32), num_classes=10)
    blocks = [module for module in model.modules() if hasattr(module, "downsample")]
    last_norms = [getattr(block, "bn3", None) or block.bn2 for block in blocks]
    assert len(last_norms) == (8 if name == "resnet18-cifar" else 16)
    assert all(norm.weight.eq(0).all() for norm in last_norms)


def test_the_seed_decides_the_initial_model() -> None:
    def initial(seed: int) -> torch.Tensor:
        torch.manual_seed(seed)
        return nn.utils.parameters_to_vector(build_model("cnn", (1, 8, 8), 10).parameters())

    assert torch.equal(initial(3), initial(3))
    assert not torch.equal(initial(3), initial(4))


@pytest.mark.parametrize(("name", "side"), [("squeezenet1_1", 64), ("googlenet", 64)])
def test_torchvision_classifiers_return_plain_logits_in_training(name: str, side: int) -> None:
    model = build_model(name, (3, side, side), num_classes=5)
    assert model.training
    assert model(torch.zeros(2, 3, side, side)).shape == (2, 5)


@pytest.mark.parametrize(
    ("name", "shape", "message"),
    [
        ("resnet-50", (3, 32, 32), r"unknown model 'resnet-50'; did you mean .*resnet50"),
        ("qqqq", (3, 32, 32), r"unknown model 'qqqq'; see torchvision"),
        ("fcn_resnet50", (3, 32, 32), r"unknown model 'fcn_resnet50'"),  # This is a segmentation model.
        ("squeezenet1_1", (1, 28, 28), r"colour images"),
        ("alexnet", (3, 32, 32), r"\Athe model alexnet cannot take 32x32 images \([^\n]*\); choose[^\n]*\Z"),
    ],
)
def test_models_that_do_not_fit_are_refused(name: str, shape: tuple[int, int, int], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_model(name, shape, num_classes=10)
