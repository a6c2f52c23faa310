// Applies the chosen theme. A classic script, because a module would run after the first paint.

try {
  const theme = localStorage.getItem("quorate.theme");
  if (theme) document.documentElement.dataset.theme = theme;
} catch {
  // The browser blocks storage, so the system's theme applies.
}
