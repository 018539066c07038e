"""Information that a gradient reveals without any search: a linear layer's input, and the label of a single example."""

from torch import Tensor

__all__ = ["label", "layer_input"]


def layer_input(weight_gradient: Tensor, bias_gradient: Tensor) -> Tensor:
    """The input (features,) of a linear layer with a bias, for a batch of one, from its two gradients.

    L. T. Phong, Y. Aono, T. Hayashi, L. Wang, S. Moriai: "Privacy-Preserving Deep Learning via Additively Homomorphic
    Encryption", IEEE TIFS 2018, https://eprint.iacr.org/2017/715, section 3. The gradient of row i is the gradient of
    its bias times the input, so a division gives the input. The row with the largest gradient of its bias is used. For
    a larger batch the result is a weighted mean of its inputs. It is NaN if all units of the layer are dead.

    `weight_gradient`: (outputs, features); `bias_gradient`: (outputs,).

    >>> import torch
    >>> layer_input(torch.tensor([[0.0, 0.0], [1.0, 2.0]]), torch.tensor([0.0, 0.5]))
    tensor([2., 4.])
    """
    row = int(bias_gradient.abs().argmax())
    return weight_gradient[row] / bias_gradient[row]


def label(last_bias_gradient: Tensor) -> int:
    """The class of a single example under cross-entropy: the only one whose logit has a negative gradient.

    B. Zhao, K. R. Mopuri, H. Bilen: "iDLG: Improved Deep Leakage from Gradients", 2020,
    https://arxiv.org/abs/2001.02610. Deviation: the sign is read from the bias of the last layer. Its weights have the
    same sign only if the layer's inputs are positive.

    >>> import torch
    >>> label(torch.tensor([0.2, -0.9, 0.7]))
    1
    """
    return int(last_bias_gradient.argmin())
