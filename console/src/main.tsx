import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { Router } from "wouter";
import "./ui/base.css";
import "./ui/components.css";
import { App } from "./App";
import { queryClient } from "./api/queries";
import { useHashPath } from "./lib/location";

createRoot(document.getElementById("root") as HTMLElement).render(
  <StrictMode>
    <QueryClientProvider client={queryClient}>
      <Router hook={useHashPath}>
        <App />
      </Router>
    </QueryClientProvider>
  </StrictMode>,
);
