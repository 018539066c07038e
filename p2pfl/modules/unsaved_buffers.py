"""The buffers that a module's state dict leaves out. No global model replaces them."""

from torch import Tensor, nn

from p2pfl.modules.names import named_tensors

__all__ = ["UnsavedBuffers"]


class UnsavedBuffers:
    """Gives the floats among them a state of their own."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module

    def state_dict(self) -> dict[str, Tensor]:
        unsaved = (each for each in named_tensors(self._module) if not each.is_saved)
        return {each.name: each.tensor for each in unsaved if each.tensor.is_floating_point()}

    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        """It passes over a cache that has grown since."""
        for name, buffer in self.state_dict().items():
            if name in state and state[name].shape == buffer.shape:
                buffer.detach().copy_(state[name])
