"""The stacks that `make test-stacks` runs, and what it expects of each.

A script has two functions, which both take the stack's options: `federated(group, site)` trains with p2pfl and returns
the final weights; `by_hand(site)` is a site for the oracle in fedavg.py.
"""

from dataclasses import dataclass, field

FLOAT32 = 1e-3  # sums in another order differ in their last bits, which Adam enlarges
BFLOAT16 = 0.1  # each site rounds its share of a mean at random, which adds up to about 0.04
SMALL_STEPS = 0.01  # for weights that barely move; there, the oracle with float32 sums is 0.0013 from itself


@dataclass(frozen=True)
class Stack:
    script: str
    options: dict = field(default_factory=dict)
    ranks: tuple[int, ...] = (1, 1, 1)
    tolerance: float = FLOAT32
    message: str = ""
    """A pattern for the error with which each site must stop."""
    cure: dict = field(default_factory=dict)
    """The options with which the script then follows that message."""
    has_own_environment: bool = False
    """Whether it needs another torch than the others, and so runs only when it is named."""


ZERO1 = {"zero_optimization": {"stage": 1}}
ZERO2 = {"zero_optimization": {"stage": 2}}
BF16 = {"bf16": {"enabled": True}}
FP32_GRADIENTS = {"data_types": {"grad_accum_dtype": "fp32"}}  # DeepSpeed then takes another class of optimizer

STACKS = {
    "zero1": Stack("with_deepspeed", ZERO1, (2, 1, 1)),
    "zero2": Stack("with_deepspeed", ZERO2, (2, 1, 1)),
    "bf16": Stack("with_deepspeed", BF16, (2, 1, 1), BFLOAT16),
    "zero1-bf16": Stack("with_deepspeed", ZERO1 | BF16 | FP32_GRADIENTS, (2, 1, 1), BFLOAT16),
    "trainer-zero1": Stack("with_trainer", ZERO1, (2, 1, 1)),
    "trainer-zero2-bf16": Stack("with_trainer", ZERO2 | BF16, (2, 1, 1), BFLOAT16),
    "lightning-zero2": Stack("with_lightning", ZERO2, (2, 1, 1)),
    "qlora": Stack("with_qlora"),
    "llama-tp": Stack("with_tensor_parallelism", ranks=(2, 2, 1)),
    "keras": Stack("with_keras"),
    "schedule-free": Stack("with_schedule_free", message="AdamWScheduleFree.*'z'", cure={"copies_weights": True}),
    "ultralytics": Stack("with_ultralytics", tolerance=SMALL_STEPS, has_own_environment=True),
}
