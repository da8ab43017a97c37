// Runs before anything is drawn: light, dark, or whatever the system has.
document.documentElement.dataset.colours = localStorage.getItem("cute-colours") ?? "system";
