"""One adapter per framework, each of which splits a model into arrays and puts it together."""
