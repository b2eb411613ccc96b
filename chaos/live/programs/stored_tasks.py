"""The task of `chaos.live.stored`."""

from quorate import Scheduler

app = Scheduler(name="stored")


def text_of(number: int, size: int) -> str:
    """Returns a text of about `size` characters that is unique to this number."""
    word = f"{number:08} "
    return word * (size // len(word))


@app.task(max_retries=100)
def grow(text: str, number: int, size: int) -> str:
    assert text == text_of(number, len(text))
    return text_of(number, size)
