
// Keeps a page's actions in step with the cluster without losing typed input. Forms also work without it.
{
  const slots = (page) => [...page.querySelectorAll(".action-slot")];
  // Each slot's markup as the server last sent it; the document's own changes as the user opens forms.
  const served = new WeakMap(slots(document).map((slot) => [slot, slot.innerHTML]));
  const edited = new WeakSet();
  const controls = (slot) => [...slot.querySelectorAll("input:not([type=hidden]), select, textarea")];

  // Fills in the values that belong to the selected entry, such as a client's limits.
  const fillPresent = (select) => {
    const present = JSON.parse(select.selectedOptions[0]?.dataset.present ?? "{}");
    for (const [name, value] of Object.entries(present)) {
      const control = select.form.elements[name];
      if (control && !edited.has(control)) control.value = value;
    }
  };

  const carryOver = (old, now) => {
    // A selected object that is gone stays selected, or submitting would act on another one.
    if (now.options && ![...now.options].some((option) => option.value === old.value)) {
      now.add(new Option(old.value, old.value));
    }
    now.value = old.value;
    if (now.type === "checkbox") now.checked = old.checked;
    if (edited.has(old)) edited.add(now);
    if (now.options) fillPresent(now);
  };

  const warnWithdrawn = (slot) => {
    if (slot.querySelector(".withdrawn")) return;
    const notice = Object.assign(document.createElement("p"), { className: "notice bad withdrawn", role: "alert" });
    notice.textContent = "The state has changed, and this action does not apply now.";
    slot.querySelector("form").prepend(notice);
  };

  const update = (slot, next) => {
    const markup = next.innerHTML;
    const focused = slot.contains(document.activeElement) ? document.activeElement : null;
    const isOpen = slot.querySelector("details")?.open ?? false;
    const before = controls(slot);
    if (markup === served.get(slot) || slot.matches(":active")) return;
    if (!next.querySelector("form") && isOpen && before.some((control) => edited.has(control))) {
      served.delete(slot);
      return warnWithdrawn(slot);
    }
    served.set(slot, markup);
    const caret = [focused?.selectionStart, focused?.selectionEnd];
    // Edited text is still based on what the form started with.
    const baseline = before.some((control) => edited.has(control)) && slot.querySelector("[data-baseline]");
    if (baseline) next.querySelector("[data-baseline]")?.replaceWith(baseline);
    slot.replaceChildren(...next.childNodes);
    if (isOpen) slot.querySelector("details")?.setAttribute("open", "");
    const counterpart = (old) => controls(slot).find((control) => control.name === old.name);
    const isKept = (old) => edited.has(old) || (isOpen && old.options && old.value !== "");
    for (const old of before.filter(isKept).filter(counterpart)) carryOver(old, counterpart(old));
    const again = focused && (before.includes(focused) ? counterpart(focused) : slot.querySelector(focused.tagName));
    again?.focus({ preventScroll: true });
    if (typeof caret[0] === "number") again?.setSelectionRange?.(...caret);
  };

  document.addEventListener("pflex-refresh", ({ detail: page }) => {
    const next = new Map(slots(page).map((slot) => [slot.dataset.action, slot]));
    for (const slot of slots(document)) {
      if (next.has(slot.dataset.action)) update(slot, next.get(slot.dataset.action));
    }
  });
  for (const type of ["input", "change"]) {
    document.addEventListener(type, ({ target }) => {
      edited.add(target);
      if (target.options && target.form) fillPresent(target);
    });
  }
  // One form is open at a time; a closed one keeps its input.
  document.addEventListener("click", ({ target }) => {
    const clicked = target.closest?.(".actions summary")?.parentElement;
    if (!clicked) return;
    for (const other of document.querySelectorAll(".actions details[open]")) other.open = other === clicked;
  });
}
