export type Json = Record<string, any>;
export type Value = string | Uint8Array;
export type Entry = {
    key: string;
    value: Uint8Array;
    revision: number;
    lease: number | null;
    staleSeconds: number | null;
};
export type Change = {
    kind: "start" | "put" | "delete" | "gap";
    revision: number;
    key: string;
    value: Uint8Array;
};
export type TopicRecord = {
    partition: number;
    offset: number;
    key: string | null;
    value: Uint8Array;
    time: string;
    node: string | null;
};
export type Page = {
    records: TopicRecord[];
    gaps: Json[];
    position: string;
};
export type Request = {
    id: string;
    name: string;
    body: Uint8Array;
};
export type Response = {
    headers: Record<string, string | string[] | undefined>;
    body: Uint8Array;
};
export type CallOptions = {
    body?: Value;
    headers?: Record<string, string>;
    timeoutMs?: number;
    signal?: AbortSignal;
};
export type ClientOptions = {
    token?: string;
    caFile?: string;
    socketPath?: string;
    timeoutMs?: number;
};
export type Bodies = Iterable<Value> | AsyncIterable<Value>;
/** A failed call. If `outcome` is "unknown", a write or a request may have taken effect. */
export declare class LongshoreError extends Error {
    status: number;
    code: string;
    outcome: string;
    reason: string;
    /** The worker on which a request has failed. @type {string | undefined} */
    node: string | undefined;
    /** The exit code of a request's process. @type {number | undefined} */
    exitCode: number | undefined;
    /** @param {number} status @param {string} code @param {string} detail */
    constructor(status: number, code: string, detail: string, outcome?: string, reason?: string);
}
/** A write was refused, because its condition did not hold. */
export declare class Conflict extends LongshoreError {
}
/** Each call fails after `timeoutMs`, but a stream reconnects until its loop ends or its `signal` is aborted. */
export declare class Client {
    #private;
    timeoutMs: number;
    /**
     * Without an address, it uses the task's app socket. Otherwise it uses the control nodes at one or more URLs.
     * @param {string | string[] | ClientOptions} [address] @param {ClientOptions} [options]
     */
    constructor(address?: string | string[] | ClientOptions, options?: ClientOptions);
    /** Returns a client with another timeout, which shares this one's connections. @param {number} timeoutMs */
    withTimeout(timeoutMs: number): Client & {
        timeoutMs: number;
    };
    /** Describes the task and its worker. */
    identity(): Promise<Json>;
    ready(): Promise<void>;
    /**
     * Reads a key. With `cached`, an offline worker answers with the last value that it saw.
     * @param {string} key @param {{cached?: boolean}} [options] @returns {Promise<Entry | null>}
     */
    get(key: string, { cached }?: {
        cached?: boolean;
    }): Promise<Entry | null>;
    /**
     * Lists the keys with a prefix. A watch after the returned revision misses no later change.
     * @returns {Promise<{entries: Entry[], revision: number}>}
     */
    entries(prefix?: string): Promise<{
        entries: Entry[];
        revision: number;
    }>;
    /**
     * Writes a key that expires after `ttlMs`, and returns its new revision. Throws `Conflict` unless the key has
     * `revision`, where 0 means that it must be absent.
     * @param {string} key @param {Value} value @param {{revision?: number, ttlMs?: number}} [options]
     * @returns {Promise<number>}
     */
    put(key: string, value: Value, { revision, ttlMs }?: {
        revision?: number;
        ttlMs?: number;
    }): Promise<number>;
    /**
     * Returns whether the key existed. Throws `Conflict` unless it has `revision`.
     * @param {string} key @param {{revision?: number}} [options] @returns {Promise<boolean>}
     */
    delete(key: string, { revision }?: {
        revision?: number;
    }): Promise<boolean>;
    /**
     * Runs a transaction with `if`, `then` and `else`. `fence` is a partition with its fencing number.
     * @param {Json} transaction @param {{fence?: [number, number]}} [options]
     */
    txn(transaction: Json, { fence }?: {
        fence?: [number, number];
    }): Promise<Json>;
    /**
     * Yields "start", and then each change once and in order. Without `after`, it starts with the iteration. Only "put"
     * and "delete" have a key. After "gap", list the keys again.
     * @param {string} [prefix] @param {{after?: number, signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<Change, void>}
     */
    watch(prefix?: string, { after, signal }?: {
        after?: number;
        signal?: AbortSignal;
    }): AsyncGenerator<Change, void>;
    /**
     * Waits for a lock, and throws `Conflict` if another holder still has it after `timeoutMs`.
     * @param {string} key @param {{ttlMs?: number, timeoutMs?: number}} [options] @returns {Promise<Lock>}
     */
    lock(key: string, { ttlMs, timeoutMs }?: {
        ttlMs?: number;
        timeoutMs?: number;
    }): Promise<Lock>;
    /**
     * Appends a record, and returns its `partition` and `offset`.
     * @param {string} topic @param {Value} value @param {{key?: string, partition?: number}} [options]
     */
    append(topic: string, value: Value, { key, partition }?: {
        key?: string;
        partition?: number;
    }): Promise<Json>;
    /**
     * Stores a record in the outbox, even offline. With a ULID of your own, you can repeat it after a crash.
     * @param {string} topic @param {Value} value @param {{key?: string, requestId?: string}} [options]
     */
    buffer(topic: string, value: Value, { key, requestId }?: {
        key?: string;
        requestId?: string;
    }): Promise<void>;
    /**
     * Yields each record once, from `start` or the offsets of `group`. Pages are empty while the topic is idle.
     * @param {string} topic
     * @param {{partition?: number, start?: string, group?: string, follow?: boolean, signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<Page, void>}
     */
    read(topic: string, { partition, start, group, follow, signal }?: {
        partition?: number;
        start?: string;
        group?: string;
        follow?: boolean;
        signal?: AbortSignal;
    }): AsyncGenerator<Page, void>;
    /**
     * Sets the next offset that a consumer group reads.
     * @param {string} topic @param {string} group @param {number} partition @param {number} offset
     */
    commit(topic: string, group: string, partition: number, offset: number): Promise<void>;
    /**
     * Yields the requests to the app. Answer each with `reply`.
     * @param {{signal?: AbortSignal}} [options] @returns {AsyncGenerator<Request, void>}
     */
    requests({ signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<Request, void>;
    /**
     * Answers a request, unless its caller has stopped waiting. With `failed`, `body` is the error message.
     * @param {Request} request @param {Value} body @param {{failed?: boolean}} [options]
     */
    reply(request: Request, body: Value, { failed }?: {
        failed?: boolean;
    }): Promise<void>;
    /**
     * Returns whether a request's caller has stopped waiting. With `wait`, it waits up to 30 s for that.
     * @param {Request} request @param {{wait?: boolean}} [options] @returns {Promise<boolean>}
     */
    isCancelled(request: Request, { wait }?: {
        wait?: boolean;
    }): Promise<boolean>;
    /**
     * Sends the request `APP` or `APP/NAME` to a worker with a free slot, and returns the reply.
     * @param {string} name @param {Value} [body]
     * @param {{where?: string, node?: string, task?: string, key?: string, signal?: AbortSignal}} [options]
     * @returns {Promise<Uint8Array>}
     */
    request(name: string, body?: Value, { where, node, task, key, signal }?: {
        where?: string;
        node?: string;
        task?: string;
        key?: string;
        signal?: AbortSignal;
    }): Promise<Uint8Array>;
    /**
     * Sends one request for each body, and yields the replies in that order. Each may run for `timeoutMs`. Throws in
     * place of the reply of a job that has failed `retries` + 1 times. That cancels the later jobs.
     * @param {string} name @param {Bodies} bodies
     * @param {{where?: string, retries?: number, timeoutMs?: number, signal?: AbortSignal}} [options]
     * @returns {AsyncGenerator<Uint8Array, void>}
     */
    map(name: string, bodies: Bodies, { where, retries, timeoutMs, signal }?: {
        where?: string;
        retries?: number;
        timeoutMs?: number;
        signal?: AbortSignal;
    }): AsyncGenerator<Uint8Array, void>;
    /**
     * Starts `APP` or `APP/FLOW`, and returns the instance. Options are `instance`, `args`, `on`, `where` and more.
     * @param {string} flow @param {Json} [options]
     */
    start(flow: string, options?: Json): Promise<Json>;
    /**
     * Waits until all tasks of an instance are ready or have completed, and returns it. Throws if one has failed.
     * @param {string} instance @param {{until?: "ready" | "complete", timeoutMs?: number, signal?: AbortSignal}} [options]
     */
    wait(instance: string, { until, timeoutMs, signal }?: {
        until?: "ready" | "complete";
        timeoutMs?: number;
        signal?: AbortSignal;
    }): Promise<Json>;
    /**
     * Yields the name and data of each server-sent event of a route, such as `/v1/partitions`.
     * @param {string} path @param {{signal?: AbortSignal}} [options] @returns {AsyncGenerator<[string, Json], void>}
     */
    events(path: string, { signal }?: {
        signal?: AbortSignal;
    }): AsyncGenerator<[string, Json], void>;
    /**
     * Calls any route. The request must be safe to repeat.
     * @param {string} method @param {string} path @param {CallOptions} [options] @returns {Promise<Response>}
     */
    call(method: string, path: string, options?: CallOptions): Promise<Response>;
}
/** A lock from `Client.lock`, which renews itself until it is released. */
export declare class Lock {
    #private;
    key: string;
    /** The fencing number: each holder has a higher one than all earlier holders. */
    revision: number;
    /** A transaction with this among its `if` conditions succeeds only while the lock is held. */
    condition: {
        key: string;
        revision: number;
    };
    /** Aborted once the lock is lost, which is before anybody else can get it by its expiry. @type {AbortSignal} */
    lost: AbortSignal;
    /** @private @param {Client} client @param {string} key @param {number} ttlMs @param {number} revision */
    private constructor();
    /**
     * Makes one attempt to take a lock.
     * @param {Client} client @param {string} key @param {number} ttlMs @param {number} timeoutMs
     */
    static acquire(client: Client, key: string, ttlMs: number, timeoutMs: number): Promise<Lock>;
    get held(): boolean;
    /**
     * Writes a key, and returns its revision. Throws `Conflict` if the lock is no longer held.
     * @param {string} key @param {Value} value @returns {Promise<number>}
     */
    put(key: string, value: Value): Promise<number>;
    /** Frees the lock. If the cluster is unreachable, the lock expires instead. */
    release(): Promise<void>;
    /** Releases the lock at the end of a block that has declared it with `await using`. */
    [Symbol.asyncDispose](): Promise<void>;
}
