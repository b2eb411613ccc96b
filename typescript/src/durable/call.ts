/** The promise of a durable call, or of a callback on one. It knows its readers and its races. */
import { AsyncLocalStorage } from "node:async_hooks";

/** The latest call of the running branch of the code. An async function keeps it across its awaits. */
export const lastCall = new AsyncLocalStorage<Call<unknown> | undefined>();

export interface Race {
  isOver: boolean;
}

export class Call<Result> extends Promise<Result> {
  /** The call that the same branch has made before this one. */
  previous: Call<unknown> | undefined;
  isOpen = true;
  /** It is called when the call gets another reader or enters a race. */
  onRead: (() => void) | undefined;
  readonly #races: Race[] = [];
  /** The promises that `then` has returned. `await` and `Promise.all` call it too. */
  readonly #readers: Call<unknown>[] = [];

  static override get [Symbol.species]() {
    return Promise;
  }

  /** Code may await a call later, or lose interest after a race. Its error must not end the process then. */
  static of<Result>(work: () => Promise<Result>): Call<Result> {
    const call = new Call<Result>((resolve, reject) => {
      const end = () => (call.isOpen = false);
      void lastCall.run(undefined, () => Promise.try(work).finally(end).then(resolve, reject));
    });
    call.watch().catch(() => {});
    call.previous = lastCall.getStore();
    lastCall.enterWith(call);
    return call;
  }

  /** Whether code has asked for the result outside a race: with `await`, a callback or `Promise.all`. */
  get isRead(): boolean {
    return this.#readers.length > 0;
  }

  /** Whether nothing has asked for the result. */
  get isIgnored(): boolean {
    return !this.isRead && !this.#races.length;
  }

  /** Whether the result would only reach races that are over, directly or through callbacks. */
  get isUnwanted(): boolean {
    return (
      !this.isIgnored && this.#races.every((race) => race.isOver) && this.#readers.every((each) => each.isUnwanted)
    );
  }

  /** Whether the call is unwanted and has no callbacks. */
  get isLost(): boolean {
    return !this.isRead && this.isUnwanted;
  }

  /** Returns a plain promise of the result, and does not count as a reader. */
  watch(): Promise<Result> {
    return super.then();
  }

  // oxlint-disable-next-line no-thenable
  override then<Value = Result, Fallback = never>(
    onValue?: ((value: Result) => Value | PromiseLike<Value>) | null,
    onError?: ((error: unknown) => Fallback | PromiseLike<Fallback>) | null,
  ): Promise<Value | Fallback> {
    const result = super.then(onValue, onError);
    const reader = new Call<Value | Fallback>((resolve) => resolve(result));
    reader.onRead = () => this.onRead?.();
    this.#readers.push(reader);
    this.onRead?.();
    return reader;
  }

  /** Returns a plain promise of the result, for a race. */
  enter(race: Race): Promise<Result> {
    this.#races.push(race);
    this.onRead?.();
    return this.watch();
  }
}
