"""The application that `quorate worker` loads. It has the samples of the module SAMPLE_MODULE."""

import os
from importlib import import_module

from .declaration import app

__all__ = ["app"]

import_module(os.environ["SAMPLE_MODULE"])
