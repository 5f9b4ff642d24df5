//! The records of Compose projects.

use skep_model::project_record::{ProjectRecord, RECORDS_MAX, RESOURCE_KIND};

use super::Harness;
use crate::command::Command;
use crate::fixture;

impl Harness {
    fn create_in_project(&mut self, project: &str, image: &str, is_run: bool) {
        let mut spec = fixture::spec(&format!("{project}_db"), image, 0);
        skep_model::fixture::mark_compose_service(&mut spec, project, "db", is_run);
        self.send_command(Command::CreateService { spec: Box::new(spec.validate().unwrap()) });
    }

    fn remove_only_service(&mut self) {
        let id = self.manager.store().services().next().unwrap().id;
        self.send_command(Command::RemoveService { id });
        assert_eq!(self.manager.store().services().count(), 0, "{}", self.text);
    }

    fn recorded_images(&self, project: &str) -> Vec<String> {
        let stored = self.manager.store().resource_named(RESOURCE_KIND, project);
        let record = stored.map(|it| ProjectRecord::decode(&it.payload).unwrap());
        record.unwrap_or_default().removed.into_iter().map(|it| it.image).collect()
    }
}

#[test]
fn a_removal_records_the_last_image_of_a_service_but_not_of_a_run() {
    let mut harness = Harness::at_newest_level();
    for (image, is_run, recorded) in
        [("db:1", false, "db:1"), ("db:2", true, "db:1"), ("db:3", false, "db:3")]
    {
        harness.create_in_project("shop", image, is_run);
        harness.remove_only_service();
        assert_eq!(harness.recorded_images("shop"), [recorded]);
    }
}

#[test]
fn a_record_beyond_the_limit_replaces_the_oldest() {
    let mut harness = Harness::at_newest_level();
    for number in (0..RECORDS_MAX).chain([0, RECORDS_MAX]) {
        harness.create_in_project(&format!("p{number}"), "db:1", false);
        harness.remove_only_service();
    }
    let counts = [0, 1, 2, RECORDS_MAX].map(|it| harness.recorded_images(&format!("p{it}")).len());
    assert_eq!(counts, [1, 0, 1, 1]);
}
