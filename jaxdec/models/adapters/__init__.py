"""One adapter per framework, which splits a model into arrays and rebuilds it from them."""
