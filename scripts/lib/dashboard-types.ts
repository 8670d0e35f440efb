// What a dashboard's file may say, made of Grafana's own types; `make test-telemetry` has the compiler hold each file against it.
import type { AnnotationQuery, Dashboard } from "@grafana/schema";
import type { Options as Stat } from "@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen";
import type { Options as Timeseries } from "@grafana/schema/dist/esm/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen";

/** As JSON has it: an enum is its text. */
type Json<T> = T extends string ? `${T}` : T extends (infer E)[] ? Json<E>[] : T extends object ? { [K in keyof T]: Json<T[K]> } : T;

/** What is left out has Grafana's default. */
type Part<T> = T extends (infer E)[] ? Part<E>[] : T extends object ? { [K in keyof T]?: Part<T[K]> } : T;

/** The schema lacks the fields that the Prometheus data source adds to an annotation. */
type Annotation = AnnotationQuery & { expr: string; step: string; titleFormat: string; textFormat: string };

export type DashboardJson = Json<Omit<Dashboard, "annotations"> & { annotations: { list: Annotation[] } }>;

/** The options of a panel, by its type. */
export interface OptionsJson {
  stat: Part<Json<Stat>>;
  timeseries: Part<Json<Timeseries>>;
}
