// The types of what the console uses of htm-preact.js, which is minified.
export function html(strings: TemplateStringsArray, ...values: unknown[]): unknown;
export function render(content: unknown, parent: Element): void;
export function useState<T>(initial: T | (() => T)): [T, (next: T | ((old: T) => T)) => void];
export function useReducer<T>(reduce: (old: T) => T, initial: T): [T, () => void];
export function useRef<T>(initial?: T): { current: T };
export function useMemo<T>(compute: () => T, inputs: unknown[]): T;
export function useEffect(effect: () => unknown, inputs?: unknown[]): void;
export function useLayoutEffect(effect: () => unknown, inputs?: unknown[]): void;
