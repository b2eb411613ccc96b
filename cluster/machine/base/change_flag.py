"""A flag through which several tables tell one derived index that they have changed."""


class ChangeFlag:
    __slots__ = ("is_set",)

    def __init__(self) -> None:
        self.is_set = False
