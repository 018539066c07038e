"""The weights that built-in models download. A course is checked against them before torch is loaded."""

__all__ = ["USUAL_WEIGHTS"]

USUAL_WEIGHTS = {
    "language-model": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "text-classifier": "sentence-transformers/all-MiniLM-L6-v2",
    "image-classifier": "google/vit-base-patch16-224",
}
"""The pretrained weights that built-in models load by default."""
