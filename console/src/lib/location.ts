// The route and its parameters are in the URL's fragment, so the broker serves a single page.
import { useSyncExternalStore } from "react";

function subscribe(onChange: () => void): () => void {
  addEventListener("hashchange", onChange);
  return () => removeEventListener("hashchange", onChange);
}

function currentRoute(): [path: string, search: string] {
  const [path = "", search = ""] = location.hash.slice(1).split("?");
  return [path.startsWith("/") ? path : `/${path}`, search];
}

export function navigate(to: string, { replace = false } = {}): void {
  history[replace ? "replaceState" : "pushState"](null, "", `#${to}`);
  dispatchEvent(new Event("hashchange"));
}

/** The location hook of the router. */
export function useHashPath(): [string, typeof navigate] {
  return [useSyncExternalStore(subscribe, () => currentRoute()[0]), navigate];
}
useHashPath.hrefs = (href: string): string => `#${href}`;

/** Returns a parameter of the current view, or "". */
export function useParam(name: string): string {
  return useSyncExternalStore(subscribe, () => new URLSearchParams(currentRoute()[1]).get(name) ?? "");
}

/** Changes parameters of the current view. An empty value removes one. */
export function setParams(changes: Record<string, string>, { replace = true } = {}): void {
  const [path, search] = currentRoute();
  const params = new URLSearchParams(search);
  for (const [name, value] of Object.entries(changes)) {
    if (value) params.set(name, value);
    else params.delete(name);
  }
  navigate(params.size > 0 ? `${path}?${params.toString()}` : path, { replace });
}
