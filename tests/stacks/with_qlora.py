"""QLoRA: PEFT's adapters on a Llama that bitsandbytes has quantized to 4 bits."""

import json

import torch
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict
from safetensors.numpy import load_file
from transformers import BitsAndBytesConfig

from tests.stacks.digits import ROUNDS, SIZES, load_llama, train_llama


def build():
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    base = load_llama(quantization_config=config, device_map="cpu")
    assert base.is_loaded_in_4bit
    model = get_peft_model(base, LoraConfig(r=4, target_modules="all-linear"))
    return model, torch.optim.AdamW(model.parameters(), 0.003)


def adapters(model):
    return get_peft_model_state_dict(model, save_embedding_layers=False)  # "auto" would look for the base on the hub


def shared_names():
    """The tensors of the model that the group has stored, without the adapter's name, which PEFT drops too."""
    layout = load_file("state/kept-held-0.safetensors")["layout/rounds-1"]
    return {name.replace(".default", "") for name, *_ in json.loads(layout.tobytes())}


def federated(group, site):
    model, optimizer = build()
    with group as entered:
        for round in entered.rounds(model, ROUNDS):
            train_llama(model, optimizer, site)
            round.average(weight=SIZES[site])
    assert shared_names() == adapters(model).keys(), shared_names() ^ adapters(model).keys()
    return adapters(model)


def by_hand(site):
    model, optimizer = build()
    return adapters(model), lambda: train_llama(model, optimizer, site)
