"""Pillow, with a limit and a filter for warnings that the module sets at import."""

import io
import warnings
from pathlib import Path

from PIL import Image, ImageFilter

from ..declaration import sample

Image.MAX_IMAGE_PIXELS = 100_000
warnings.simplefilter("error", Image.DecompressionBombWarning)


def upload(side: int) -> bytes:
    file = io.BytesIO()
    Image.linear_gradient("L").resize((side, side)).save(file, "PNG")
    return file.getvalue()


@sample(args=(upload(300),))
def make_thumbnail(folder: str, photo: bytes):
    image = Image.open(io.BytesIO(photo)).filter(ImageFilter.SHARPEN)
    image.thumbnail((64, 48))
    image.save(Path(folder, "thumbnail.jpg"))
    return image.size


@sample(args=(upload(400),), raises="DecompressionBombWarning")
def refuse_large_photo(folder: str, photo: bytes) -> int:
    return Image.open(io.BytesIO(photo)).width
