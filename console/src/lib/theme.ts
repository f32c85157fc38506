const root = document.documentElement;
root.dataset.theme = localStorage.getItem("malachi.theme") ?? "";

/** Overrides the system's theme in this browser. */
export function toggleTheme(): void {
  const isDark = root.dataset.theme
    ? root.dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("malachi.theme", root.dataset.theme);
}
