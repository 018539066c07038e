"""Transformers that are small enough to be made in a test, in folders like downloaded ones."""

from pathlib import Path

import torch

WORDS = ("to", "be", "or", "not", "that", "is", "the", "question", "whether", "it", "nobler", "in", "mind")
SPECIAL = ("[PAD]", "[UNK]", "[CLS]", "[SEP]")
VOCABULARY = len(WORDS) + len(SPECIAL)


def save_tokenizer(folder: Path) -> Path:
    """A tokenizer by words. Like some published ones, it pads and truncates texts unless told not to."""
    from tokenizers import Tokenizer
    from tokenizers.models import WordLevel
    from tokenizers.pre_tokenizers import Whitespace
    from tokenizers.processors import TemplateProcessing

    numbers = {word: number for number, word in enumerate((*SPECIAL, *WORDS))}
    tokenizer = Tokenizer(WordLevel(numbers, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = Whitespace()
    tokenizer.post_processor = TemplateProcessing(single="[CLS] $A [SEP]", special_tokens=[("[CLS]", 2), ("[SEP]", 3)])
    tokenizer.enable_padding(length=50)
    tokenizer.enable_truncation(3)
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def save_language_model(folder: Path) -> Path:
    """A Llama of 16 dimensions, with its tokenizer."""
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=VOCABULARY + 1,  # published models also have a few more than their tokenizer
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.3,  # with the usual 0.02, a small model would hardly use attention
        tie_word_embeddings=True,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)
    return save_tokenizer(folder)


def save_encoder(folder: Path) -> Path:
    """A BERT of 16 dimensions, with its tokenizer."""
    from transformers import BertConfig, BertModel

    config = BertConfig(
        vocab_size=VOCABULARY,
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=2,
        initializer_range=0.3,  # with the usual 0.02, a small model would hardly use attention
        max_position_embeddings=32,
        pad_token_id=0,
    )
    torch.manual_seed(0)
    BertModel(config).save_pretrained(folder)
    return save_tokenizer(folder)


def save_chat_template(folder: Path) -> Path:
    """A chat template, beside a tokenizer: "is" begins an answer, and "mind" ends it."""
    (folder / "tokenizer_config.json").write_text('{"tokenizer_class": "PreTrainedTokenizerFast"}')
    (folder / "chat_template.jinja").write_text(
        "{% for message in messages %}"
        "{{ 'is ' if message.role == 'assistant' else 'question ' }}{{ message.content }} "
        "{% if message.role == 'assistant' %}mind {% endif %}"
        "{% endfor %}{% if add_generation_prompt %}is {% endif %}"
    )
    return folder
