// Selection and row menus of lists, and buttons that copy commands. All but copying also work without this script.
{
  const boxes = (page) => [...page.querySelectorAll("td.select input")];
  const openMenu = () => document.querySelector("td.row-menu details[open]");

  // Shows the selection in the "select all" box and in the bar of bulk actions.
  const showSelection = (page) => {
    const all = boxes(page);
    const count = all.filter((box) => box.checked).length;
    const head = page.getElementById("select-all");
    if (head) {
      head.checked = count === all.length;
      head.indeterminate = count > 0 && count < all.length;
    }
    return count;
  };
  const showBar = () => {
    const count = showSelection(document);
    const bar = document.getElementById("bulk");
    if (!bar) return;
    bar.classList.toggle("active", count > 0);
    bar.querySelector("output").textContent = `${count} selected`;
    for (const button of bar.querySelectorAll("button")) button.disabled = count === 0;
  };

  let lastClicked = null;
  document.addEventListener("click", (event) => {
    const target = event.target;
    const menu = openMenu();
    if (menu && !menu.contains(target)) menu.open = false;
    // The menu of a row near the window's bottom edge would open out of sight.
    if (target.matches(".row-menu summary")) {
      requestAnimationFrame(() => target.nextElementSibling.scrollIntoView({ block: "nearest" }));
    }
    if (target.matches("button.copy")) copy(target);
    if (!target.matches(".select input")) return;
    const all = boxes(document);
    const [from, to] = [all.findIndex((box) => box.value === lastClicked), all.indexOf(target)];
    // Shift extends the change to all rows since the last click.
    const range = event.shiftKey && from >= 0 ? all.slice(Math.min(from, to), Math.max(from, to) + 1) : [];
    for (const box of target.id === "select-all" ? all : range) box.checked = target.checked;
    lastClicked = target.value;
    showBar();
  });

  document.addEventListener("keydown", (event) => {
    const menu = openMenu();
    if (event.key !== "Escape" || !menu) return;
    menu.open = false;
    menu.querySelector("summary").focus();
  });

  const copy = async (button) => {
    const text = button.previousElementSibling;
    try {
      await navigator.clipboard.writeText(text.textContent);
      button.textContent = "Copied";
      setTimeout(() => { button.textContent = "Copy"; }, 2000);
    } catch {
      // Browsers deny the clipboard to pages without HTTPS; the user can still copy a selection.
      getSelection().selectAllChildren(text);
    }
  };
  const showCopyButtons = (page) => page.querySelectorAll("button.copy").forEach((button) => { button.hidden = false; });

  // Carries the selection and the open menu into a refreshed page, before its sections replace the current ones.
  document.addEventListener("refreshing", ({ detail: page }) => {
    const selected = new Set(boxes(document).filter((box) => box.checked).map((box) => box.value));
    for (const box of boxes(page)) box.checked = selected.has(box.value);
    const menu = openMenu();
    const label = (details) => details.querySelector("summary").getAttribute("aria-label");
    const section = menu && page.getElementById(menu.closest("[data-live]")?.id);
    for (const again of section?.querySelectorAll("td.row-menu details") ?? []) again.open = label(again) === label(menu);
    showCopyButtons(page);
    // Selected rows may be gone once the sections are replaced.
    queueMicrotask(showBar);
  });

  showCopyButtons(document);
  showBar();
  // The browser restores checkboxes when the user returns to the page.
  addEventListener("pageshow", showBar);
}
