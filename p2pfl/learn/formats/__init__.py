"""The tensors of models as earlier releases have stored them; see p2pfl/formats/."""
