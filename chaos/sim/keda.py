"""Simulates KEDA and Kubernetes with `config/kubernetes/keda.yaml`, following their documentation.
KEDA scales between zero pods and one, and the HorizontalPodAutoscaler does all other scaling."""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import yaml

FILE = Path(__file__).parents[2] / "config" / "kubernetes" / "keda.yaml"
SYNC_S = 15.0  # --horizontal-pod-autoscaler-sync-period
TOLERANCE = 0.1  # --horizontal-pod-autoscaler-tolerance
DEFAULTS: dict[str, dict[str, Any]] = {  # The defaults of the field `behavior`.
    "scaleUp": {
        "stabilizationWindowSeconds": 0,
        "policies": [
            {"type": "Percent", "value": 100, "periodSeconds": 15},
            {"type": "Pods", "value": 4, "periodSeconds": 15},
        ],
    },
    "scaleDown": {
        "stabilizationWindowSeconds": 300,
        "policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}],
    },
}

Ask = Callable[[], Awaitable[float | None]]  # Returns the trigger's value, or None on error.
Scale = Callable[[int], None]


class Keda:
    """One ScaledObject with one trigger, and its HorizontalPodAutoscaler."""

    def __init__(self, ask: Ask, scale: Scale, replicas: int = 0) -> None:
        spec = [*yaml.safe_load_all(FILE.read_text())][1]["spec"]
        self._ask = ask
        self._scale = scale
        self.replicas = replicas
        self._target = float(spec["triggers"][0]["metadata"]["targetValue"])
        self._polling_s: float = spec["pollingInterval"]
        self._cooldown_s: float = spec["cooldownPeriod"]
        self._least: int = spec["minReplicaCount"]
        self._most: int = spec["maxReplicaCount"]
        told = spec["advanced"]["horizontalPodAutoscalerConfig"]["behavior"]
        self._rules = {name: {**rule, **told.get(name, {})} for name, rule in DEFAULTS.items()}
        self._active_s = float("-inf")
        self._advice = deque[tuple[float, int]]()
        self._changes = deque[tuple[float, int]]()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        synced_s = loop.time()
        while True:
            value = await self._ask()
            if value is not None:
                self._switch(value > 0, loop.time())
            if loop.time() >= synced_s + SYNC_S:
                synced_s = loop.time()
                if value is not None and self.replicas:
                    self._fit(value, synced_s)
            await asyncio.sleep(self._polling_s)

    def _switch(self, is_active: bool, now_s: float) -> None:
        """Scale from or to zero pods, as KEDA does."""
        if is_active:
            self._active_s = now_s
            if not self.replicas:
                self._set(max(self._least, 1), now_s)
        elif self.replicas and not self._least and now_s > self._active_s + self._cooldown_s:
            self._set(0, now_s)

    def _fit(self, value: float, now_s: float) -> None:
        """Scale as the autoscaler does for an AverageValue metric, whose target is per pod."""
        ratio = value / (self._target * self.replicas)
        wanted = self.replicas if abs(ratio - 1) <= TOLERANCE else math.ceil(value / self._target)
        self._advice.append((now_s, wanted))
        wanted = max(wanted, self._steady("scaleDown", now_s, max))
        wanted = min(wanted, max(self._steady("scaleUp", now_s, min), self.replicas))
        wanted = min(max(wanted, self._least, 1), self._most)
        if wanted > self.replicas:
            wanted = min(wanted, self._limit("scaleUp", 1, now_s))
        elif wanted < self.replicas:
            wanted = max(wanted, self._limit("scaleDown", -1, now_s))
        self._set(wanted, now_s)

    def _steady(self, name: str, now_s: float, choose: Callable[..., int]) -> int:
        since_s = now_s - self._rules[name]["stabilizationWindowSeconds"]
        return choose(wanted for at_s, wanted in self._advice if at_s >= since_s)

    def _limit(self, name: str, sign: int, now_s: float) -> int:
        """Return the scaling bound of the policy that allows the largest change."""
        limits = [self._allowed(policy, sign, now_s) for policy in self._rules[name]["policies"]]
        return max(limits) if sign > 0 else max(min(limits), 0)

    def _allowed(self, policy: Mapping[str, Any], sign: int, now_s: float) -> int:
        since_s = now_s - policy["periodSeconds"]
        done = sum(change for at_s, change in self._changes if at_s > since_s and change * sign > 0)
        before = self.replicas - done
        if policy["type"] == "Pods":
            return before + sign * int(policy["value"])
        return math.ceil(before * (1 + sign * policy["value"] / 100))

    def _set(self, replicas: int, now_s: float) -> None:
        if replicas != self.replicas:
            self._changes.append((now_s, replicas - self.replicas))
            self.replicas = replicas
            self._scale(replicas)
