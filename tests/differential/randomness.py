"""A seeded source of choices (SplitMix64) that does not depend on the version of Python."""

from typing import TypeVar

T = TypeVar("T")

MASK = (1 << 64) - 1


class Random:
    def __init__(self, seed: int) -> None:
        self.state = seed & MASK

    def below(self, limit: int) -> int:
        self.state = (self.state + 0x9E3779B97F4A7C15) & MASK
        value = self.state
        value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & MASK
        value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & MASK
        return (value ^ (value >> 31)) % limit

    def chance(self, percent: int) -> bool:
        return self.below(100) < percent

    def choice(self, *options: T) -> T:
        return options[self.below(len(options))]

    def weighted(self, weights: dict[T, int]) -> T:
        """Returns a key of `weights`, with a probability proportional to its value."""
        return self.choice(*(key for key, weight in weights.items() for _ in range(weight)))

    def subset(self, percents: dict[T, int]) -> list[T]:
        """Returns keys of `percents`, each with the probability that its value gives."""
        return [key for key, percent in percents.items() if self.chance(percent)]
