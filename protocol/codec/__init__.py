"""Message schema declarations and the encoders and decoders generated from them."""
