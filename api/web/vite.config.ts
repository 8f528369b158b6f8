import { defineConfig } from "vite";

// Nothing is inlined, because the Content Security Policy allows only files of this origin.
export default defineConfig({
  base: "/ui/",
  build: {
    target: "es2022", // noVNC has a top-level await.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    rollupOptions: { onwarn: (warning, warn) => warning.code === "MODULE_LEVEL_DIRECTIVE" || warn(warning) },
  },
});
